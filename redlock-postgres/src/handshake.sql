SET LOCAL search_path = pg_catalog, pg_temp;
-- Only the role that has logged in sees the activity of its sessions.
SELECT set_config('redlocks.role', current_user, true);
SET LOCAL ROLE NONE;
SELECT json_build_object(
    'is_standby', pg_is_in_recovery(),
    'is_read_only', current_setting('transaction_read_only')::boolean,
    'started', (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint,
    'delays_writes', 'off' IN (current_setting('synchronous_commit'), current_setting('fsync'))
        OR coalesce(locks.relpersistence <> 'p', false),
    'may_create', coalesce(
        has_schema_privilege(current_setting('redlocks.role'), schema.oid, 'CREATE'),
        has_database_privilege(current_setting('redlocks.role'), current_database(), 'CREATE')),
    'has_table', locks.oid IS NOT NULL,
    'has_format', EXISTS (
        SELECT FROM pg_constraint WHERE conrelid = locks.oid AND conname = '{format}'),
    'routines', ARRAY(SELECT prosrc FROM pg_proc
        WHERE pronamespace = schema.oid AND starts_with(proname::text, '{routine_prefix}')),
    'is_stalled', EXISTS (
        SELECT FROM pg_stat_activity AS process
        WHERE lower(wait_event) IN ('syncrep', 'walwrite', 'walsync')
            AND query_start < clock_timestamp() - interval '2 seconds'
            AND EXISTS (SELECT FROM pg_locks WHERE pid = process.pid AND relation = locks.oid))
)::text
FROM (SELECT) AS one_row
LEFT JOIN pg_namespace AS schema ON schema.nspname = '{schema_name}'
LEFT JOIN pg_class AS locks ON locks.relnamespace = schema.oid AND locks.relname = '{table_name}'
