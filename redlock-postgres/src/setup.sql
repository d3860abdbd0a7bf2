-- One row for each lock. Names can be longer than an index allows, so `id` is their SHA-256 hash.
--
-- A holder's transaction can pin its row with FOR KEY SHARE. That blocks changes of `id` and
-- `token`, and no others. So only a new holder changes `token`: a release just ends the lease.
CREATE TABLE IF NOT EXISTS {table} (
    id               bytea PRIMARY KEY,
    name             bytea NOT NULL,
    token            bytea NOT NULL,
    expires_at       timestamptz NOT NULL,
    counter          bigint,
    reserved_for     text,
    reserved_until   timestamptz,
    queue            text[] NOT NULL DEFAULT '{}',
    queue_expires_at timestamptz,
    released_at      timestamptz,
    sweep_at         timestamptz NOT NULL,
    UNIQUE (id, token)
);
CREATE INDEX IF NOT EXISTS {unqualified}_sweep_at ON {table} (sweep_at);

-- Returns what exists of a lock at this moment. `remaining` is in microseconds.
CREATE OR REPLACE FUNCTION {table}_read(
    resource bytea, moment timestamptz,
    OUT holder bytea, OUT reserved text, OUT remaining bigint, OUT waiting text[], OUT fence bigint
) LANGUAGE plpgsql SET enable_seqscan = off SET lock_timeout = '2s' AS $$
DECLARE
    stored {table};
BEGIN
    IF pg_is_in_recovery() THEN
        RAISE read_only_sql_transaction USING MESSAGE = 'the server is a standby';
    END IF;
    SELECT * INTO stored FROM {table} WHERE id = sha256(resource);
    IF stored.expires_at > moment THEN
        holder := stored.token;
        remaining := extract(epoch FROM stored.expires_at - moment) * 1000000;
    ELSIF stored.reserved_for IS NOT NULL AND stored.reserved_until > moment THEN
        reserved := stored.reserved_for;
        remaining := extract(epoch FROM stored.reserved_until - moment) * 1000000;
    END IF;
    waiting := CASE WHEN stored.queue_expires_at > moment THEN stored.queue ELSE '{}' END;
    fence := stored.counter;
END $$;

-- Begins a request. Until its commit, no other request changes these locks.
--
-- The requests take turns with advisory locks that end with the commit. Row locks would write to
-- the log even for a refusal, and cannot protect a row that does not exist yet.
CREATE OR REPLACE PROCEDURE {table}_begin(resources bytea[], INOUT moment timestamptz)
LANGUAGE plpgsql AS $$
BEGIN
    -- Stricter levels would hide the changes of the previous request.
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        COMMIT;
        SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
    END IF;
    -- A plan that was cached while the table was small would scan it later.
    SET LOCAL enable_seqscan = off;
    -- A process that waits for a lock does not notice that its client has connected anew.
    SET LOCAL lock_timeout = '2s';
    -- The order prevents deadlocks.
    PERFORM pg_advisory_xact_lock({requests}, stripe) FROM (
        SELECT DISTINCT get_byte(sha256(resource), 0) AS stripe
        FROM unnest(resources) AS resource ORDER BY stripe
    ) AS stripes;
    -- `now()` would be the time before the wait.
    moment := clock_timestamp();
END $$;

-- Locks a row for a new holder or for its removal. Returns false if a transaction has pinned it.
CREATE OR REPLACE FUNCTION {table}_claim(row_id bytea) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    PERFORM FROM {table} WHERE id = row_id FOR UPDATE SKIP LOCKED;
    RETURN FOUND OR NOT EXISTS (SELECT FROM {table} WHERE id = row_id);
END $$;

-- Stores a ticket, unless it has the reservation. Tickets have the order of their texts.
CREATE OR REPLACE FUNCTION {table}_enqueue(resource bytea, ticket text, moment timestamptz)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    state record := {table}_read(resource, moment);
BEGIN
    IF ticket IS NULL OR ticket = state.reserved THEN
        RETURN;
    END IF;
    UPDATE {table} SET
        queue = ARRAY(SELECT DISTINCT unnest(state.waiting || ticket) ORDER BY 1 LIMIT 1024),
        queue_expires_at = moment + interval '15 seconds'
    WHERE id = sha256(resource);
END $$;

-- Reserves a free lock for the first ticket, and notifies waiters.
CREATE OR REPLACE FUNCTION {table}_pass_on(resource bytea, moment timestamptz)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    row_id bytea := sha256(resource);
    waiting text[] := ({table}_read(resource, moment)).waiting;
BEGIN
    IF waiting <> '{}' THEN
        UPDATE {table} SET
            reserved_for = waiting[1],
            reserved_until = moment + split_part(waiting[1], ':', 3)::int * interval '1 ms',
            queue = waiting[2:]
        WHERE id = row_id;
    END IF;
    -- NOTIFY makes the commits of the whole server take turns, so it is sent only if there is a
    -- subscriber. Each subscriber shares this advisory lock.
    IF NOT pg_try_advisory_xact_lock({subscribers}, get_byte(row_id, 0) % 64) THEN
        PERFORM pg_notify('{channel}', concat(encode(row_id, 'hex'), ' ', waiting[1]));
    END IF;
END $$;

-- Removes a few unused rows. Each grant calls this, and adds at most one row for each resource.
--
-- A row with a counter stays for a week. A counter is at most three days ahead of the clock, so
-- the next one, which starts from the clock, is larger.
CREATE OR REPLACE FUNCTION {table}_sweep(most integer, moment timestamptz)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    row_id bytea;
    unused_at timestamptz;
BEGIN
    FOR row_id IN SELECT id FROM {table} WHERE sweep_at < moment ORDER BY sweep_at LIMIT most LOOP
        CONTINUE WHEN NOT pg_try_advisory_xact_lock({requests}, get_byte(row_id, 0));
        SELECT greatest(expires_at, released_at, reserved_until, queue_expires_at)
            + CASE WHEN counter IS NULL THEN interval '1 minute' ELSE interval '168 hours' END
        INTO unused_at FROM {table} WHERE id = row_id;
        IF unused_at < moment AND {table}_claim(row_id) THEN
            DELETE FROM {table} WHERE id = row_id;
        ELSE
            UPDATE {table} SET sweep_at = greatest(unused_at, moment + interval '1 minute')
            WHERE id = row_id;
        END IF;
    END LOOP;
END $$;

-- Gives a claimed row to a new holder, and returns its counter.
CREATE OR REPLACE FUNCTION {table}_grant(
    resource bytea, caller bytea, ttl interval, hint bigint, ticket text, moment timestamptz
) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    state record := {table}_read(resource, moment);
    clock bigint := extract(epoch FROM moment) * 1000000;
    fence bigint := state.fence;
    waiting text[] := state.waiting;
BEGIN
    IF hint IS NOT NULL THEN
        -- A hint that is more than a day ahead of the clock is ignored.
        fence := 1 + greatest(
            coalesce(fence, clock), CASE WHEN hint <= clock + 86400000000 THEN hint END);
    END IF;
    IF ticket IS NOT NULL THEN
        -- Without a reservation, a lease has expired. Live waiters will send their tickets again.
        waiting := CASE WHEN state.reserved IS NULL THEN '{}' ELSE array_remove(waiting, ticket) END;
    END IF;
    INSERT INTO {table} (id, name, token, expires_at, counter, sweep_at)
    VALUES (sha256(resource), resource, caller, moment + ttl, fence, moment + interval '2 minutes')
    ON CONFLICT (id) DO UPDATE SET
        token = caller, expires_at = moment + ttl, counter = fence,
        reserved_for = NULL, queue = waiting;
    IF state.reserved <> ticket THEN
        PERFORM {table}_enqueue(resource, state.reserved, moment);
    END IF;
    RETURN fence;
END $$;

-- The procedures below carry out requests. Only grants must survive a crash, so other changes do
-- not wait for the disk. None ends with COMMIT: `statement_timeout` could then cancel the wait for
-- a synchronous standby, and the client would not notice.

CREATE OR REPLACE PROCEDURE {table}_acquire(
    resources bytea[], caller bytea, millis bigint, hint bigint, ticket text,
    INOUT granted boolean = NULL, INOUT remaining bigint = NULL, INOUT fence bigint = NULL,
    INOUT holder bytea = NULL, INOUT reserved text = NULL, INOUT last_ticket text = NULL
) LANGUAGE plpgsql AS $$
DECLARE
    moment timestamptz;
    resource bytea;
    state record;
    free bytea[] := '{}';
    refusing bytea[] := '{}';
    queued_for bytea;
BEGIN
    CALL {table}_begin(resources, moment);
    FOREACH resource IN ARRAY resources LOOP
        state := {table}_read(resource, moment);
        fence := state.fence;
        last_ticket := greatest(
            last_ticket, state.reserved, state.waiting[cardinality(state.waiting)]);
        IF state.remaining IS NULL OR ticket <= state.reserved THEN
            free := free || resource;
        ELSIF state.holder IS DISTINCT FROM caller THEN
            IF refusing = '{}' THEN
                holder := state.holder;
                reserved := state.reserved;
                remaining := state.remaining;
            END IF;
            refusing := refusing || resource;
            IF queued_for IS NULL AND ticket = ANY (state.waiting) THEN
                queued_for := resource;
            END IF;
        END IF;
    END LOOP;
    IF refusing = '{}' THEN
        FOREACH resource IN ARRAY free LOOP
            IF NOT {table}_claim(sha256(resource)) THEN
                refusing := refusing || resource;
            END IF;
        END LOOP;
    END IF;
    granted := refusing = '{}';
    IF granted THEN
        FOREACH resource IN ARRAY free LOOP
            fence := {table}_grant(
                resource, caller, millis * interval '1 ms', hint, ticket, moment);
        END LOOP;
        PERFORM {table}_sweep(4 * cardinality(free), moment);
    ELSIF ticket IS NOT NULL THEN
        SET LOCAL synchronous_commit = off;
        -- A ticket that already waits for one resource joins no other queue.
        IF queued_for IS NOT NULL THEN
            refusing := ARRAY[queued_for];
        END IF;
        FOREACH resource IN ARRAY refusing LOOP
            PERFORM {table}_enqueue(resource, ticket, moment);
        END LOOP;
    END IF;
END $$;

-- Whether the token has all of these locks. If another client has one, `remaining` is its time.
CREATE OR REPLACE FUNCTION {table}_holds(
    resources bytea[], caller bytea, moment timestamptz, OUT granted boolean, OUT remaining bigint
) LANGUAGE plpgsql AS $$
BEGIN
    SELECT count(*) = 0, max(state.remaining) INTO granted, remaining
    FROM unnest(resources) AS resource, {table}_read(resource, moment) AS state
    WHERE state.holder IS DISTINCT FROM caller;
END $$;

CREATE OR REPLACE PROCEDURE {table}_extend(
    resources bytea[], caller bytea, millis bigint,
    INOUT granted boolean = NULL, INOUT remaining bigint = NULL
) LANGUAGE plpgsql AS $$
DECLARE
    moment timestamptz;
    resource bytea;
BEGIN
    CALL {table}_begin(resources, moment);
    SELECT * INTO granted, remaining FROM {table}_holds(resources, caller, moment);
    IF granted THEN
        FOREACH resource IN ARRAY resources LOOP
            UPDATE {table} SET expires_at = greatest(expires_at, moment + millis * interval '1 ms')
            WHERE id = sha256(resource);
        END LOOP;
    END IF;
END $$;

CREATE OR REPLACE PROCEDURE {table}_raise_fence(
    resources bytea[], caller bytea, wanted bigint,
    INOUT granted boolean = NULL, INOUT remaining bigint = NULL, INOUT fence bigint = NULL
) LANGUAGE plpgsql AS $$
DECLARE
    moment timestamptz;
    clock bigint;
BEGIN
    CALL {table}_begin(resources, moment);
    SELECT * INTO granted, remaining FROM {table}_holds(resources, caller, moment);
    IF granted THEN
        clock := extract(epoch FROM moment) * 1000000;
        -- A value that is more than three days ahead of the clock is ignored.
        UPDATE {table} SET counter = greatest(
            coalesce(counter, clock), CASE WHEN wanted <= clock + 3 * 86400000000 THEN wanted END)
        WHERE id = sha256(resources[1]) RETURNING counter INTO fence;
    END IF;
END $$;

CREATE OR REPLACE PROCEDURE {table}_release(
    resources bytea[], caller bytea, notifies boolean, ticket text,
    INOUT granted boolean = NULL, INOUT remaining bigint = NULL
) LANGUAGE plpgsql AS $$
DECLARE
    moment timestamptz;
    resource bytea;
BEGIN
    CALL {table}_begin(resources, moment);
    SET LOCAL synchronous_commit = off;
    SELECT * INTO granted, remaining FROM {table}_holds(resources, caller, moment);
    FOREACH resource IN ARRAY resources LOOP
        IF ticket IS NOT NULL THEN
            PERFORM {table}_enqueue(resource, ticket, moment);
        END IF;
        -- With the current time, the lock would return if the clock were set back.
        UPDATE {table} SET expires_at = '-infinity', released_at = moment
        WHERE id = sha256(resource) AND token = caller AND expires_at > moment;
        IF FOUND AND notifies THEN
            PERFORM {table}_pass_on(resource, moment);
        END IF;
    END LOOP;
END $$;

CREATE OR REPLACE PROCEDURE {table}_leave_queue(resources bytea[], ticket text)
LANGUAGE plpgsql AS $$
DECLARE
    moment timestamptz;
    resource bytea;
BEGIN
    CALL {table}_begin(resources, moment);
    SET LOCAL synchronous_commit = off;
    FOREACH resource IN ARRAY resources LOOP
        UPDATE {table} SET queue = array_remove(queue, ticket)
        WHERE id = sha256(resource) AND ticket = ANY (queue);
        IF ({table}_read(resource, moment)).reserved = ticket THEN
            UPDATE {table} SET reserved_for = NULL WHERE id = sha256(resource);
            PERFORM {table}_pass_on(resource, moment);
        END IF;
    END LOOP;
END $$;

CREATE OR REPLACE PROCEDURE {table}_reset(resource bytea, INOUT holder bytea = NULL)
LANGUAGE plpgsql AS $$
DECLARE
    moment timestamptz;
BEGIN
    CALL {table}_begin(ARRAY[resource], moment);
    holder := ({table}_read(resource, moment)).holder;
    UPDATE {table} SET expires_at = '-infinity', released_at = moment,
        reserved_for = NULL, queue = '{}'
    WHERE id = sha256(resource);
    PERFORM {table}_pass_on(resource, moment);
END $$;
