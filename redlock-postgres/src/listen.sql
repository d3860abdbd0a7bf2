-- pg_stat_statements keeps an entry for each plain LISTEN, which would evict those of the application.
-- These statements differ only in their constants, so they share their entries.
SELECT pg_catalog.set_config('redlocks.listen', '{{new}}', true),
    pg_catalog.set_config('redlocks.unlisten', '{{unused}}', true);
DO $$
DECLARE
    channel pg_catalog.text;
BEGIN
    FOREACH channel IN ARRAY pg_catalog.current_setting('redlocks.listen')::pg_catalog.text[] LOOP
        EXECUTE pg_catalog.format('LISTEN %I', channel);
    END LOOP;
    FOREACH channel IN ARRAY pg_catalog.current_setting('redlocks.unlisten')::pg_catalog.text[] LOOP
        EXECUTE pg_catalog.format('UNLISTEN %I', channel);
    END LOOP;
END $$;
