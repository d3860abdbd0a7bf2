-- Each plain LISTEN would get its own pg_stat_statements entry, evicting application queries. These
-- statements only vary in their constants, so they reuse the same entries.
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
