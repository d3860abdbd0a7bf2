-- The objects of redlocks. Run this script in one transaction, for example with `psql -1`. It can
-- run again, and keeps existing locks.
--
-- The role of a program needs these privileges, unless it owns the objects:
--
--     GRANT USAGE ON SCHEMA {schema} TO the_role;
--     GRANT SELECT, INSERT, UPDATE, DELETE ON {table} TO the_role;
--     GRANT EXECUTE ON ALL ROUTINES IN SCHEMA {schema} TO the_role;
--
-- If a publication includes the table, run this script on each subscriber first.

DO $setup$ BEGIN
IF pg_catalog.to_regnamespace('{schema}') IS NULL THEN
    CREATE SCHEMA {schema};
END IF;
IF pg_catalog.to_regclass('{table}') IS NULL THEN
    -- One row for each name. Names can be longer than an index allows, so `id` is their SHA-256.
    --
    -- A holder's transaction can pin its row with FOR KEY SHARE. That blocks changes of `id` and
    -- `token`, and no others. So only a new holder changes `token`: a release just ends the lease.
    CREATE TABLE {table} (
        name             text NOT NULL, -- with octal escapes if it has a backslash or NUL
        expires_at       timestamptz NOT NULL,
        released_at      timestamptz,
        counter          bigint, -- for fencing tokens
        reserved_for     text, -- the ticket of the next holder
        reserved_until   timestamptz,
        queue            text[] NOT NULL DEFAULT '{}', -- the tickets of waiting processes
        queue_expires_at timestamptz,
        watched_until    timestamptz, -- until then, a release sends a notification
        sweep_at         timestamptz NOT NULL, -- when to check whether the row is still used
        id               bytea NOT NULL,
        token            bytea NOT NULL, -- a secret: it can release the lock
        CONSTRAINT {format} PRIMARY KEY (id),
        UNIQUE (id, token)
    ) WITH (
        -- Leaves room for renewals in the same page. Truncation would lock the whole table.
        fillfactor = 70, vacuum_truncate = off
    );
    CREATE INDEX ON {table} (sweep_at);
    COMMENT ON TABLE {table} IS 'The distributed locks of redlocks. Deleting a row breaks its lock.';

    -- A lock that is reserved for the next waiter has no holder and no expiry.
    CREATE OR REPLACE VIEW {table}_held AS
    SELECT name,
        description[2] AS holder,
        pg_catalog.to_timestamp(description[1]::bigint / 1000.0) AS held_since,
        CASE WHEN is_held THEN expires_at END AS expires_at,
        CASE WHEN queue_expires_at > moment THEN pg_catalog.cardinality(queue) ELSE 0 END
            + CASE WHEN is_held THEN 0 ELSE 1 END AS waiting
    FROM {table},
        pg_catalog.statement_timestamp() AS moment,
        LATERAL (SELECT expires_at > moment AS is_held) AS state,
        pg_catalog.regexp_match(CASE WHEN is_held THEN pg_catalog.encode(token, 'escape') END,
            '^[0-9a-f]{40}(?:[.]([0-9]{1,15})[@=]|@)([!-~]+)$') AS description
    WHERE is_held OR reserved_for IS NOT NULL AND reserved_until > moment;
END IF;
END $setup$;

-- Returns what exists of a lock at this moment. `remaining` is in microseconds.
CREATE OR REPLACE FUNCTION {routine}_read(
    row_id bytea, moment timestamptz,
    OUT has_row boolean, OUT holder bytea, OUT reserved text, OUT remaining bigint,
    OUT waiting text[], OUT waiting_until timestamptz, OUT fence bigint, OUT watched timestamptz
) LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    stored record;
BEGIN
    SELECT token, expires_at, reserved_for, reserved_until, queue, queue_expires_at, counter,
        watched_until
    INTO stored FROM {table} WHERE id = row_id;
    has_row := FOUND;
    IF stored.expires_at > moment THEN
        holder := stored.token;
        remaining := extract(epoch FROM stored.expires_at - moment) * 1000000;
    ELSIF stored.reserved_for IS NOT NULL AND stored.reserved_until > moment THEN
        reserved := stored.reserved_for;
        remaining := extract(epoch FROM stored.reserved_until - moment) * 1000000;
    END IF;
    waiting := CASE WHEN stored.queue_expires_at > moment THEN stored.queue ELSE '{}' END;
    waiting_until := stored.queue_expires_at;
    fence := stored.counter;
    watched := stored.watched_until;
END $$;

-- Locks rows without waiting. Returns false if one is locked by another transaction, or is gone.
-- The request then answers "busy", and the client asks again.
CREATE OR REPLACE FUNCTION {routine}_lock(ids bytea[]) RETURNS boolean
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    RETURN (SELECT count(*) = cardinality(ids) FROM (
        SELECT FROM {table} WHERE id = ANY (ids) FOR NO KEY UPDATE SKIP LOCKED) AS locked);
END $$;

-- Adds rows, all or none. Returns false if another transaction has added one of them.
--
-- A missing row cannot be locked, so the primary key decides between two first acquires. A batch
-- has at most 63 requests, so these subtransactions fit into the cache of the server process.
CREATE OR REPLACE FUNCTION {routine}_insert(
    names bytea[], caller bytea, until timestamptz, fence bigint, watched timestamptz
) RETURNS boolean
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET lock_timeout = '1ms' AS $$
BEGIN
    INSERT INTO {table} (id, name, token, expires_at, counter, watched_until, sweep_at)
    SELECT sha256(bytes),
        CASE WHEN getdatabaseencoding() = 'UTF8' AND position(decode('00', 'hex') IN bytes) = 0
                AND position(decode('5c', 'hex') IN bytes) = 0
            THEN convert_from(bytes, 'UTF8') ELSE encode(bytes, 'escape') END,
        caller, until, fence, watched, clock_timestamp() + interval '2 minutes'
    FROM unnest(names) AS bytes;
    RETURN true;
EXCEPTION WHEN unique_violation OR lock_not_available THEN
    RETURN false;
END $$;

-- Stores a ticket in a locked row, unless it has the reservation. Tickets sort as their texts do.
CREATE OR REPLACE FUNCTION {routine}_enqueue(row_id bytea, ticket text, moment timestamptz)
RETURNS void LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    state record := {routine}_read(row_id, moment);
BEGIN
    IF ticket IS DISTINCT FROM state.reserved THEN
        UPDATE {table} SET
            queue = ARRAY(SELECT DISTINCT unnest(state.waiting || ticket) ORDER BY 1 LIMIT 1024),
            queue_expires_at = moment + interval '15 seconds'
        WHERE id = row_id;
    END IF;
END $$;

-- Ends the lease or reservation in a locked row, and reserves the lock for the first ticket.
--
-- NOTIFY makes the commits of the whole server take turns, so it is sent only if a client watches
-- the row. Any role can LISTEN, so it contains no name and no token.
CREATE OR REPLACE FUNCTION {routine}_pass_on(row_id bytea, moment timestamptz, may_notify boolean)
RETURNS void LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    state record := {routine}_read(row_id, moment);
BEGIN
    -- With the current time as its end, a lease would return if the clock were set back.
    UPDATE {table} SET expires_at = '-infinity', released_at = moment,
        reserved_for = state.waiting[1],
        reserved_until = moment + split_part(state.waiting[1], ':', 3)::int * interval '1 ms',
        queue = state.waiting[2:]
    WHERE id = row_id;
    IF may_notify AND state.watched > moment THEN
        PERFORM pg_notify('{channel}', concat(encode(row_id, 'hex'), ' ', state.waiting[1]));
    END IF;
END $$;

CREATE OR REPLACE FUNCTION {routine}_acquire(
    names bytea[], caller bytea, ttl interval, hint bigint, ticket text
) RETURNS jsonb LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    moment timestamptz;
    clock bigint;
    resource bytea;
    row_id bytea;
    state record;
    missing bytea[];
    free bytea[];
    own bytea[];
    refusing bytea[];
    refusal jsonb;
    first_ticket text;
    last_ticket text;
    queued_for bytea[];
    changing bytea[];
    locked bytea[] := '{}';
    reserved text;
    fence bigint;
BEGIN
    -- Decides from the rows, locks those that must change, and then decides again. So a refusal
    -- that stores no ticket locks nothing, and writes nothing.
    LOOP
        moment := clock_timestamp();
        missing := '{}';
        free := '{}';
        own := '{}';
        refusing := '{}';
        refusal := NULL;
        queued_for := NULL;
        FOREACH resource IN ARRAY names LOOP
            row_id := sha256(resource);
            state := {routine}_read(row_id, moment);
            fence := state.fence;
            first_ticket := least(first_ticket, state.reserved, state.waiting[1]);
            last_ticket := greatest(
                last_ticket, state.reserved, state.waiting[cardinality(state.waiting)]);
            IF NOT state.has_row THEN
                missing := missing || resource;
            ELSIF state.remaining IS NULL OR ticket <= state.reserved THEN
                free := free || row_id;
            ELSIF state.holder = caller THEN
                own := own || row_id;
            ELSE
                refusing := refusing || row_id;
                refusal := coalesce(refusal, jsonb_build_object('holder', state.holder,
                    'reserved', state.reserved, 'remaining', state.remaining));
                -- A ticket that waits for one name joins no other queue, and is stored again
                -- at most once a second.
                IF queued_for IS NULL AND ticket = ANY (state.waiting) THEN
                    queued_for := CASE WHEN state.waiting_until > moment + interval '14 seconds'
                        THEN '{}' ELSE ARRAY[row_id] END;
                END IF;
            END IF;
        END LOOP;
        changing := CASE WHEN refusal IS NULL THEN free || own
            WHEN ticket IS NULL THEN '{}' ELSE coalesce(queued_for, refusing) END;
        EXIT WHEN changing <@ locked;
        IF NOT {routine}_lock(changing) THEN
            RETURN coalesce(refusal, '{}') || '{"busy": "row"}';
        END IF;
        locked := locked || changing;
    END LOOP;

    -- A new holder needs the strongest row lock, which fails while the last holder pins the row.
    IF refusal IS NULL AND free <> '{}' THEN
        IF (SELECT count(*) < cardinality(free) FROM (
            SELECT FROM {table} WHERE id = ANY (free) FOR UPDATE SKIP LOCKED) AS claimed)
        THEN
            refusal := '{}';
            changing := CASE WHEN ticket IS NULL THEN '{}' ELSE free END;
        END IF;
    END IF;
    IF refusal IS NOT NULL THEN
        FOREACH row_id IN ARRAY changing LOOP
            PERFORM {routine}_enqueue(row_id, ticket, moment);
        END LOOP;
        RETURN refusal || jsonb_build_object(
            'fence', fence, 'first_ticket', first_ticket, 'last_ticket', last_ticket);
    END IF;

    -- The counter follows the clock, because it can be out of date after a failover or a restore.
    -- A hint that is more than a day ahead of the clock is ignored.
    IF hint IS NOT NULL AND own = '{}' THEN
        clock := extract(epoch FROM moment) * 1000000;
        fence := 1 + greatest(fence, clock, CASE WHEN hint <= clock + 86400000000 THEN hint END);
    END IF;
    IF missing <> '{}' THEN
        IF NOT {routine}_insert(
            missing, caller, moment + ttl, CASE WHEN hint IS NOT NULL THEN fence END, NULL)
        THEN
            RETURN '{"busy": "row"}';
        END IF;
    END IF;
    FOREACH row_id IN ARRAY free LOOP
        IF ticket IS NOT NULL THEN
            reserved := ({routine}_read(row_id, moment)).reserved;
        END IF;
        -- If a ticket finds no reservation, a lease has expired. Live waiters will ask again.
        UPDATE {table} SET token = caller, expires_at = moment + ttl, reserved_for = NULL,
            counter = CASE WHEN hint IS NULL THEN counter ELSE greatest(counter, fence) END,
            queue = CASE WHEN ticket IS NULL THEN queue
                WHEN reserved IS NULL THEN '{}' ELSE array_remove(queue, ticket) END
        WHERE id = row_id;
        IF reserved <> ticket THEN
            PERFORM {routine}_enqueue(row_id, reserved, moment);
        END IF;
    END LOOP;
    -- The first grant of a repeated request may never have reached a standby. This write makes the
    -- commit wait for it.
    IF own <> '{}' THEN
        UPDATE {table} SET expires_at = expires_at WHERE id = ANY (own);
    END IF;
    RETURN jsonb_build_object('granted', true, 'fence', fence);
END $$;

-- Locks the rows that a token holds, and returns them with the answer to its request.
CREATE OR REPLACE FUNCTION {routine}_lock_held(
    ids bytea[], caller bytea, moment timestamptz, OUT held bytea[], OUT answer jsonb
) LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    held := ARRAY(SELECT id FROM {table}
        WHERE id = ANY (ids) AND token = caller AND expires_at > moment
        FOR NO KEY UPDATE SKIP LOCKED);
    IF cardinality(held) = cardinality(ids) THEN
        answer := '{"granted": true}';
        RETURN;
    END IF;
    -- A row that was skipped must not count as "not held".
    SELECT CASE WHEN bool_or(state.holder = caller) THEN '{"busy": "row"}'
        ELSE jsonb_build_object('remaining', max(state.remaining)) END
    INTO answer FROM unnest(ids) AS row_id, {routine}_read(row_id, moment) AS state
    WHERE row_id <> ALL (held);
END $$;

CREATE OR REPLACE FUNCTION {routine}_extend(ids bytea[], caller bytea, ttl interval)
RETURNS jsonb LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    moment timestamptz := clock_timestamp();
    answer jsonb := ({routine}_lock_held(ids, caller, moment)).answer;
BEGIN
    IF answer ? 'granted' THEN
        UPDATE {table} SET expires_at = greatest(expires_at, moment + ttl) WHERE id = ANY (ids);
    END IF;
    RETURN answer;
END $$;

CREATE OR REPLACE FUNCTION {routine}_raise_fence(ids bytea[], caller bytea, wanted bigint)
RETURNS jsonb LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    moment timestamptz := clock_timestamp();
    clock bigint := extract(epoch FROM moment) * 1000000;
    answer jsonb := ({routine}_lock_held(ids, caller, moment)).answer;
BEGIN
    IF answer ? 'granted' THEN
        -- A value that is more than three days ahead of the clock is ignored.
        UPDATE {table} SET counter = greatest(
            coalesce(counter, clock), CASE WHEN wanted <= clock + 3 * 86400000000 THEN wanted END)
        WHERE id = ids[1] RETURNING answer || jsonb_build_object('fence', counter) INTO answer;
    END IF;
    RETURN answer;
END $$;

CREATE OR REPLACE FUNCTION {routine}_release(
    ids bytea[], caller bytea, passes_on boolean, ticket text, may_notify boolean
) RETURNS jsonb LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    moment timestamptz := clock_timestamp();
    result record := {routine}_lock_held(ids, caller, moment);
    existing bytea[];
    row_id bytea;
BEGIN
    IF result.answer ? 'busy' THEN
        RETURN result.answer;
    END IF;
    IF ticket IS NOT NULL THEN
        existing := ARRAY(SELECT id FROM {table} WHERE id = ANY (ids));
        IF NOT {routine}_lock(existing) THEN
            RETURN '{"busy": "row"}';
        END IF;
        PERFORM {routine}_enqueue(id, ticket, moment) FROM unnest(existing) AS id;
    END IF;
    FOREACH row_id IN ARRAY result.held LOOP
        IF passes_on THEN
            PERFORM {routine}_pass_on(row_id, moment, may_notify);
        ELSE
            UPDATE {table} SET expires_at = '-infinity', released_at = moment WHERE id = row_id;
        END IF;
    END LOOP;
    RETURN result.answer;
END $$;

CREATE OR REPLACE FUNCTION {routine}_leave_queue(ids bytea[], ticket text, may_notify boolean)
RETURNS jsonb LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    moment timestamptz := clock_timestamp();
    stored bytea[] := ARRAY(SELECT id FROM {table}
        WHERE id = ANY (ids) AND (ticket = ANY (queue) OR ticket = reserved_for));
    row_id bytea;
BEGIN
    IF NOT {routine}_lock(stored) THEN
        RETURN '{"busy": "row"}';
    END IF;
    FOREACH row_id IN ARRAY stored LOOP
        UPDATE {table} SET queue = array_remove(queue, ticket)
        WHERE id = row_id AND ticket = ANY (queue);
        IF ({routine}_read(row_id, moment)).reserved = ticket THEN
            PERFORM {routine}_pass_on(row_id, moment, may_notify);
        END IF;
    END LOOP;
    RETURN '{}';
END $$;

CREATE OR REPLACE FUNCTION {routine}_reset(row_id bytea, may_notify boolean)
RETURNS jsonb LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    moment timestamptz := clock_timestamp();
    holder bytea;
BEGIN
    IF NOT ({routine}_read(row_id, moment)).has_row THEN
        RETURN '{}';
    ELSIF NOT {routine}_lock(ARRAY[row_id]) THEN
        RETURN '{"busy": "row"}';
    END IF;
    holder := ({routine}_read(row_id, moment)).holder;
    UPDATE {table} SET queue = '{}' WHERE id = row_id;
    PERFORM {routine}_pass_on(row_id, moment, may_notify);
    RETURN jsonb_build_object('holder', holder);
END $$;

-- Makes releases of a lock send notifications for at least 40 seconds.
CREATE OR REPLACE FUNCTION {routine}_watch(resource bytea)
RETURNS jsonb LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    moment timestamptz := clock_timestamp();
    until timestamptz := moment + interval '60 seconds';
    row_id bytea := sha256(resource);
    state record := {routine}_read(row_id, moment);
BEGIN
    IF NOT state.has_row THEN
        IF NOT {routine}_insert(ARRAY[resource], '', '-infinity', NULL, until) THEN
            RETURN '{"busy": "row"}';
        END IF;
    ELSIF state.watched IS NULL OR state.watched < moment + interval '40 seconds' THEN
        IF NOT {routine}_lock(ARRAY[row_id]) THEN
            RETURN '{"busy": "row"}';
        END IF;
        UPDATE {table} SET watched_until = until WHERE id = row_id;
    END IF;
    RETURN jsonb_build_object('id', encode(row_id, 'hex'), 'database',
        {database_id});
END $$;

CREATE OR REPLACE FUNCTION {routine}_inspect(row_id bytea)
RETURNS jsonb LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    state record := {routine}_read(row_id, clock_timestamp());
BEGIN
    RETURN jsonb_build_object('holder', state.holder, 'reserved', state.reserved,
        'remaining', state.remaining, 'waiting', cardinality(state.waiting));
END $$;

-- Examines up to 10,000 rows, of which up to 200 are held or reserved. Returns those with the
-- prefix, and the last examined id if more may follow.
CREATE OR REPLACE FUNCTION {routine}_list(prefix bytea, after bytea)
RETURNS jsonb LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    moment timestamptz := clock_timestamp();
    stored record;
    examined integer := 0;
    used integer := 0;
    matches jsonb[] := '{}';
BEGIN
    FOR stored IN
        SELECT id, decode(name, 'escape') AS bytes,
            expires_at > moment OR reserved_for IS NOT NULL AND reserved_until > moment AS is_used
        FROM {table} WHERE id > after ORDER BY id LIMIT 10000
    LOOP
        examined := examined + 1;
        IF stored.is_used THEN
            used := used + 1;
            IF substr(stored.bytes, 1, length(prefix)) = prefix THEN
                matches := matches
                    || ({routine}_inspect(stored.id) || jsonb_build_object('name', stored.bytes));
            END IF;
        END IF;
        IF examined = 10000 OR used = 200 THEN
            RETURN jsonb_build_object('rows', matches, 'next', stored.id);
        END IF;
    END LOOP;
    RETURN jsonb_build_object('rows', matches);
END $$;

-- Removes up to 128 unused rows, and answers whether more are due.
--
-- A row with a counter stays for a week. A counter is at most three days ahead of the clock, so
-- the next one, which starts from the clock, is larger.
CREATE OR REPLACE FUNCTION {routine}_sweep()
RETURNS jsonb LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    moment timestamptz := clock_timestamp();
    due record;
    examined integer := 0;
BEGIN
    FOR due IN
        SELECT id, greatest(expires_at, released_at, reserved_until, queue_expires_at, watched_until)
            + CASE WHEN counter IS NULL THEN interval '1 minute' ELSE interval '168 hours' END
            AS unused_at
        FROM {table} WHERE sweep_at < moment ORDER BY sweep_at LIMIT 128
        FOR NO KEY UPDATE SKIP LOCKED
    LOOP
        examined := examined + 1;
        IF due.unused_at < moment THEN
            DELETE FROM {table}
            WHERE id = (SELECT id FROM {table} WHERE id = due.id FOR UPDATE SKIP LOCKED);
            CONTINUE WHEN FOUND;
        END IF;
        UPDATE {table} SET sweep_at = greatest(due.unused_at, moment + interval '1 minute')
        WHERE id = due.id;
    END LOOP;
    RETURN jsonb_build_object('more', examined = 128);
END $$;

-- Carries out a batch of requests, and returns an answer for each. Both are JSON arrays.
--
-- A plan that was cached while the table was small must not scan it later.
CREATE OR REPLACE FUNCTION {routine}_apply(batch text) RETURNS text LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp SET bytea_output = hex
SET enable_seqscan = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    request record;
    answer jsonb;
    answers jsonb[] := '{}';
    is_grant boolean;
    must_be_durable boolean := false;
BEGIN
    IF pg_is_in_recovery() THEN
        RAISE read_only_sql_transaction USING MESSAGE = 'the server is a standby';
    END IF;
    -- A restore adds the primary key last. Without it, a lock could get two rows.
    IF to_regclass('{schema}.{format}') IS NULL THEN
        RAISE undefined_table USING MESSAGE = 'the table of the locks has no primary key';
    END IF;
    -- These settings last until the end of the commit. The timeout applies to a lock on the whole
    -- table, and to the lock that NOTIFY takes.
    SET LOCAL lock_timeout = '50ms';
    -- Only a warning shows that the wait for a synchronous standby was cancelled.
    SET LOCAL client_min_messages = warning;
    -- If the client's link dies before the commit, its row locks end before a holder's lease does.
    SET LOCAL tcp_keepalives_idle = 1;
    SET LOCAL tcp_keepalives_interval = 1;
    SET LOCAL tcp_keepalives_count = 3;

    FOR request IN
        SELECT fields.*, ARRAY(SELECT sha256(unnest(names))) AS ids, millis * interval '1 ms' AS ttl
        FROM jsonb_to_recordset(batch::jsonb) AS fields (
            op text, names bytea[], token bytea, millis bigint, fence bigint, ticket text,
            passes_on boolean, may_notify boolean, prefix bytea, after bytea, is_strict boolean)
    LOOP
        answer := CASE request.op
            WHEN 'acquire' THEN {routine}_acquire(
                request.names, request.token, request.ttl, request.fence, request.ticket)
            WHEN 'extend' THEN {routine}_extend(request.ids, request.token, request.ttl)
            WHEN 'raise_fence' THEN {routine}_raise_fence(request.ids, request.token, request.fence)
            WHEN 'release' THEN {routine}_release(
                request.ids, request.token, request.passes_on, request.ticket, request.may_notify)
            WHEN 'leave_queue' THEN {routine}_leave_queue(
                request.ids, request.ticket, request.may_notify)
            WHEN 'reset' THEN {routine}_reset(request.ids[1], request.may_notify)
            WHEN 'watch' THEN {routine}_watch(request.names[1])
            WHEN 'inspect' THEN {routine}_inspect(request.ids[1])
            WHEN 'list' THEN {routine}_list(request.prefix, request.after)
            WHEN 'sweep' THEN {routine}_sweep()
        END;
        is_grant := answer ? 'granted' AND request.op <> 'release';
        must_be_durable := must_be_durable OR is_grant OR request.op = 'reset';
        IF is_grant AND request.is_strict AND current_setting('synchronous_commit') = 'off' THEN
            -- The setting has changed since the client connected.
            SET LOCAL synchronous_commit = on;
        END IF;
        answers := answers || answer;
    END LOOP;

    -- If a crash undoes any other change, a lock at worst stays until its TTL has passed.
    IF NOT must_be_durable THEN
        SET LOCAL synchronous_commit = off;
    END IF;
    RETURN to_jsonb(answers)::text;
END $$;

-- The only routine that clients call.
--
-- Stricter isolation levels would fail whenever a row has changed. Only a procedure without a SET
-- clause can change the level, so this one names the schema of everything that it uses.
CREATE OR REPLACE PROCEDURE {routine}_run(batch text, INOUT answers text) LANGUAGE plpgsql AS $$
BEGIN
    IF pg_catalog.current_setting('transaction_isolation') OPERATOR(pg_catalog.<>) 'read committed'
    THEN
        COMMIT;
        SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
    END IF;
    answers := {routine}_apply(batch);
END $$;
