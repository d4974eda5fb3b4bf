-- Tables and functions of the broker. A released migration never changes.
--
-- Locks are advisory and last for one transaction. They are taken in this order: catalog, trim, topic, queue.
-- The busy tables are insert-only, are read newest first and are scanned from a floor, so the dead rows that an old
-- snapshot preserves do not slow them down.

CREATE TABLE landline.records (
    kind text COLLATE "C",
    name bytea,
    version bigint NOT NULL,
    body bytea NOT NULL,
    PRIMARY KEY (kind, name)
);

-- The latest writes of records. Nodes follow it to invalidate their caches.
CREATE TABLE landline.changes (version bigint PRIMARY KEY, kind text NOT NULL, name bytea NOT NULL);

CREATE TABLE landline.topics (
    id bigint PRIMARY KEY,
    name text COLLATE "C" NOT NULL,
    route_version bigint NOT NULL,
    retention_ms bigint,
    retained_from bigint NOT NULL DEFAULT 0,  -- the head of the log when retention was turned on
    deleted boolean NOT NULL DEFAULT false
);

-- Everything before `pos` has been trimmed. It is not a column of `topics`, which every publish reads.
CREATE TABLE landline.floors (
    topic bigint PRIMARY KEY REFERENCES landline.topics ON DELETE CASCADE,
    pos bigint NOT NULL DEFAULT 0,
    size bigint NOT NULL DEFAULT 0
);

-- The log: one row per batch of messages, shared by all subscriptions. A topic's newest row is never deleted.
CREATE TABLE landline.chunks (
    topic bigint,
    end_pos bigint,             -- the position after the last message
    end_bytes bigint NOT NULL,  -- running total of message bytes
    end_size bigint NOT NULL,   -- running total of estimated disk space
    first_id bigint NOT NULL,
    published_ms bigint NOT NULL,
    messages int NOT NULL,
    directory bytea NOT NULL,   -- lengths and ordering key hashes
    body bytea NOT NULL,
    PRIMARY KEY (topic, end_pos)
) WITH (vacuum_truncate = off, autovacuum_vacuum_scale_factor = 0.02, autovacuum_vacuum_cost_delay = 0);
ALTER TABLE landline.chunks ALTER body SET STORAGE EXTERNAL, ALTER directory SET STORAGE MAIN;
ALTER TABLE landline.chunks SET (toast.vacuum_truncate = off);

CREATE TABLE landline.queues (
    id bigint PRIMARY KEY,
    topic bigint NOT NULL,
    name text COLLATE "C" NOT NULL,
    retention_ms bigint NOT NULL,
    attached boolean NOT NULL DEFAULT true,
    streaming_ms bigint NOT NULL DEFAULT 0  -- when a node last reported a waiting consumer
);
CREATE INDEX ON landline.queues (topic);

-- The messages of a chunk that a subscription's filter rejected.
CREATE TABLE landline.exclusions (
    queue bigint,
    end_pos bigint,
    end_messages bigint NOT NULL,  -- running totals
    end_bytes bigint NOT NULL,
    bitmap bytea NOT NULL,
    PRIMARY KEY (queue, end_pos)
) WITH (vacuum_truncate = off);

-- Deleted and detached queues whose exclusions have yet to be removed.
CREATE TABLE landline.retired_queues (id bigint PRIMARY KEY);

-- Delivery state: each queue's decisions in order, with an occasional checkpoint.
CREATE TABLE landline.journal (
    queue bigint,
    version bigint,
    stamp bigint NOT NULL,             -- random: tells apart entries that get one version before and after a failover
    checkpoint_version bigint NOT NULL,
    oldest_version bigint NOT NULL,
    cursor_pos bigint NOT NULL,        -- the first message that no node has loaded
    unacked_pos bigint NOT NULL,       -- the first message that may be unacknowledged
    needed_pos bigint NOT NULL,        -- the same, or the first that is retained for a seek
    settled_messages bigint NOT NULL,  -- the backlog is the log's running total minus these
    settled_bytes bigint NOT NULL,
    in_flight bigint NOT NULL,
    active_ms bigint NOT NULL,
    quiet boolean NOT NULL,            -- no message is in flight, delayed, dead or retained after its ack
    entry bytea NOT NULL,
    checkpoint bytea,                  -- the state after `entry`
    PRIMARY KEY (queue, version)
) WITH (vacuum_truncate = off, autovacuum_vacuum_cost_delay = 0);
ALTER TABLE landline.journal ALTER entry SET STORAGE EXTERNAL, ALTER checkpoint SET STORAGE EXTERNAL;
ALTER TABLE landline.journal SET (toast.vacuum_truncate = off);

CREATE TABLE landline.snapshots (
    id bigint PRIMARY KEY,
    topic bigint NOT NULL,
    needed_pos bigint NOT NULL,
    unacked bytea NOT NULL
);
CREATE INDEX ON landline.snapshots (topic);

-- Space that was trimmed and that an open snapshot may still keep from being reused.
CREATE TABLE landline.trimmed (size bigint NOT NULL);
ALTER TABLE landline.trimmed REPLICA IDENTITY FULL;  -- a publication FOR ALL TABLES would otherwise forbid deletes

CREATE SEQUENCE landline.message_ids;

CREATE FUNCTION landline.now_ms() RETURNS bigint LANGUAGE sql
RETURN floor(date_part('epoch', clock_timestamp()) * 1000)::bigint;

CREATE FUNCTION landline.lock_key(class text, id bigint) RETURNS bigint LANGUAGE sql IMMUTABLE
RETURN hashtextextended('landline.' || class, id);

-- The number of standbys that a commit waits for.
CREATE FUNCTION landline.synchronous_standbys() RETURNS int LANGUAGE sql STABLE
RETURN CASE WHEN btrim(current_setting('synchronous_standby_names')) = '' THEN 0 ELSE
    coalesce(substring(current_setting('synchronous_standby_names') FROM '(?i)^\s*(?:any|first)?\s*(\d+)\s*\(')::int, 1) END;

-- Sets up a transaction that writes. `durability` is -1 for none, 0 for fsync, N for replicas:N and NULL for the default.
-- It is checked at every write, because a cluster manager may turn synchronous replication off at any time.
CREATE FUNCTION landline.begin_write(durability int) RETURNS void LANGUAGE plpgsql AS $$
DECLARE ignored text;
BEGIN
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        RAISE 'the isolation level must be read committed: run ALTER ROLE % SET default_transaction_isolation = ''read committed''',
            quote_ident(current_user);
    ELSIF durability >= 0 AND current_setting('fsync') <> 'on' THEN
        RAISE 'DURABILITY requires fsync = on, but the server runs with fsync = off';
    ELSIF durability > 0 AND landline.synchronous_standbys() < durability THEN
        RAISE 'DURABILITY is replicas:%, but synchronous_standby_names waits for % standbys',
            durability, landline.synchronous_standbys();
    END IF;
    IF durability < 0 THEN
        ignored := set_config('synchronous_commit', 'off', true);
    ELSIF current_setting('synchronous_commit') NOT IN ('on', 'remote_apply') THEN
        ignored := set_config('synchronous_commit', 'on', true);
    END IF;
    -- A commit whose wait for a standby is cancelled reports that only as a warning.
    ignored := set_config('client_min_messages', 'warning', true);
    ignored := set_config('lock_timeout', '10s', true);
END $$;

------------------------------------------------------------------------------------------------------------------ the log

CREATE FUNCTION landline.head(t bigint) RETURNS TABLE (pos bigint, bytes bigint, size bigint, published_ms bigint)
LANGUAGE sql STABLE AS $$
    SELECT coalesce(c.end_pos, 0), coalesce(c.end_bytes, 0), coalesce(c.end_size, 0), coalesce(c.published_ms, 0)
    FROM (SELECT) one LEFT JOIN (SELECT * FROM landline.chunks WHERE topic = t ORDER BY end_pos DESC LIMIT 1) c ON true
$$;

CREATE FUNCTION landline.last_exclusion(q bigint, up_to bigint) RETURNS SETOF landline.exclusions LANGUAGE sql STABLE AS $$
    SELECT * FROM landline.exclusions WHERE queue = q AND end_pos <= up_to ORDER BY end_pos DESC LIMIT 1
$$;

CREATE FUNCTION landline.chunk_at(t bigint, pos bigint) RETURNS SETOF landline.chunks LANGUAGE sql STABLE AS $$
    SELECT * FROM landline.chunks WHERE topic = t AND end_pos > pos ORDER BY end_pos LIMIT 1
$$;

-- Returns the first of `n` consecutive ids. Ids keep up with the clock, so a restored database does not repeat any.
CREATE FUNCTION landline.reserve_ids(n bigint, at_ms bigint) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE first_id bigint;
BEGIN
    PERFORM pg_advisory_xact_lock(landline.lock_key('ids', 0));
    SELECT setval('landline.message_ids', greatest(last_value, at_ms * 1000) + n) - n INTO first_id FROM landline.message_ids;
    -- Rolling this block back releases the lock without waiting for the commit. The sequence keeps its value.
    RAISE SQLSTATE 'LL000';
EXCEPTION WHEN SQLSTATE 'LL000' THEN
    RETURN first_id;
END $$;

-- Appends chunks. The lock is held until the commit is visible, so positions are in commit order.
-- The x_ arrays describe exclusions; x_ends counts from the first new message.
CREATE FUNCTION landline.append(
    durability int, t bigint, route bigint, clock_ms bigint,
    counts bigint[], bytes bigint[], sizes bigint[], directories bytea[], bodies bytea[],
    x_queues bigint[], x_ends bigint[], x_bytes bigint[], x_bitmaps bytea[],
    OUT outcome text, OUT first_pos bigint, OUT first_id bigint, OUT at_ms bigint
) LANGUAGE plpgsql AS $$
DECLARE h record; total bigint := 0;
BEGIN
    PERFORM landline.begin_write(durability), pg_advisory_xact_lock(landline.lock_key('topic', t));
    -- A separate statement, so that its snapshot is taken after the lock.
    SELECT head.*, route_version INTO h FROM landline.topics, landline.head(t) WHERE id = t AND NOT deleted;
    outcome := CASE WHEN NOT FOUND THEN 'gone' WHEN h.route_version <> route THEN 'stale' ELSE 'ok' END;
    IF outcome <> 'ok' THEN RETURN; END IF;

    FOR i IN 1 .. cardinality(counts) LOOP total := total + counts[i]; END LOOP;
    at_ms := greatest(h.published_ms, coalesce(clock_ms, landline.now_ms()));
    first_id := landline.reserve_ids(total, at_ms);
    first_pos := h.pos;
    FOR i IN 1 .. cardinality(counts) LOOP
        h.bytes := h.bytes + bytes[i];
        h.size := h.size + sizes[i];
        INSERT INTO landline.chunks
        VALUES (t, h.pos + counts[i], h.bytes, h.size, first_id + h.pos - first_pos, at_ms, counts[i], directories[i], bodies[i]);
        h.pos := h.pos + counts[i];
    END LOOP;
    FOR i IN 1 .. cardinality(x_queues) LOOP
        INSERT INTO landline.exclusions
        SELECT x_queues[i], first_pos + x_ends[i], coalesce(x.end_messages, 0) + bit_count(x_bitmaps[i]),
               coalesce(x.end_bytes, 0) + x_bytes[i], x_bitmaps[i]
        FROM (SELECT) one LEFT JOIN landline.last_exclusion(x_queues[i], h.pos) x ON true;
    END LOOP;
END $$;

-- The first position from `low` on that is stored and was published at or after a time; the head if there is none.
-- Publish times never decrease, so bisecting the primary key needs no second index.
CREATE FUNCTION landline.locate(t bigint, low bigint, at_ms bigint) RETURNS bigint LANGUAGE plpgsql STABLE AS $$
DECLARE high bigint; probe bigint; c record;
BEGIN
    SELECT greatest(low, f.pos), h.pos INTO low, high FROM landline.floors f, landline.head(t) h WHERE f.topic = t;
    probe := low;
    WHILE low < high LOOP
        SELECT end_pos, messages, published_ms INTO STRICT c FROM landline.chunk_at(t, probe);
        IF c.published_ms < at_ms THEN low := c.end_pos; ELSE high := least(probe, c.end_pos - c.messages); END IF;
        probe := (low + high) / 2;
    END LOOP;
    RETURN low;
END $$;

-- Consecutive chunks from a position on, without bodies, until they hold `wanted` messages for the queue.
CREATE FUNCTION landline.scan(t bigint, q bigint, pos bigint, wanted bigint)
RETURNS TABLE (end_pos bigint, published_ms bigint, directory bytea, excluded bytea) LANGUAGE plpgsql STABLE AS $$
DECLARE n int;
BEGIN
    FOR end_pos, published_ms, directory, n, excluded IN
        SELECT c.end_pos, c.published_ms, c.directory, c.messages,
               (SELECT x.bitmap FROM landline.exclusions x WHERE x.queue = q AND x.end_pos = c.end_pos)
        FROM landline.chunks c WHERE c.topic = t AND c.end_pos > pos ORDER BY c.end_pos LIMIT 2000
    LOOP
        RETURN NEXT;
        wanted := wanted - n + coalesce(bit_count(excluded), 0);
        EXIT WHEN wanted <= 0;
    END LOOP;
END $$;

-- The chunks at some ascending positions, without bodies, with the queue's running totals at the end of each.
CREATE FUNCTION landline.totals(t bigint, q bigint, positions bigint[])
RETURNS TABLE (end_pos bigint, published_ms bigint, directory bytea, excluded bytea, end_messages bigint, end_bytes bigint)
LANGUAGE plpgsql STABLE AS $$
DECLARE pos bigint;
BEGIN
    FOREACH pos IN ARRAY positions LOOP
        CONTINUE WHEN pos < end_pos;
        SELECT c.end_pos, c.published_ms, c.directory, CASE WHEN x.end_pos = c.end_pos THEN x.bitmap END,
               c.end_pos - coalesce(x.end_messages, 0), c.end_bytes - coalesce(x.end_bytes, 0)
        INTO end_pos, published_ms, directory, excluded, end_messages, end_bytes
        FROM landline.chunk_at(t, pos) c LEFT JOIN landline.last_exclusion(q, c.end_pos) x ON true;
        EXIT WHEN NOT FOUND;
        RETURN NEXT;
    END LOOP;
END $$;

-- The chunks at some ascending positions, until their bodies reach `max_bytes`.
CREATE FUNCTION landline.bodies(t bigint, positions bigint[], max_bytes bigint)
RETURNS TABLE (end_pos bigint, published_ms bigint, directory bytea, first_id bigint, body bytea) LANGUAGE plpgsql STABLE AS $$
DECLARE pos bigint;
BEGIN
    FOREACH pos IN ARRAY positions LOOP
        CONTINUE WHEN pos < end_pos;
        SELECT c.end_pos, c.published_ms, c.directory, c.first_id, c.body INTO end_pos, published_ms, directory, first_id, body
        FROM landline.chunk_at(t, pos) c;
        EXIT WHEN NOT FOUND;
        RETURN NEXT;
        max_bytes := max_bytes - length(body);
        EXIT WHEN max_bytes <= 0;
    END LOOP;
END $$;

-------------------------------------------------------------------------------------------------------------- the journal

CREATE FUNCTION landline.last_entry(q bigint) RETURNS SETOF landline.journal LANGUAGE sql STABLE AS $$
    SELECT * FROM landline.journal WHERE queue = q ORDER BY version DESC LIMIT 1
$$;

-- Brings a node up to date; returns no row if the queue does not exist. The result has the entries after `seen`, or
-- a checkpoint and the entries after that if the node's last entry is no longer stored, followed by the columns of scan().
CREATE FUNCTION landline.read_queue(q bigint, seen bigint, seen_stamp bigint, pos bigint, wanted bigint)
RETURNS TABLE (
    version bigint, stamp bigint, head bigint, streaming_ms bigint, checkpoint bytea, entries bytea[],
    ends bigint[], times bigint[], directories bytea[], exclusions bytea[]
) LANGUAGE plpgsql STABLE AS $$
DECLARE t bigint; base bigint; stored_pos bigint;
BEGIN
    SELECT j.version, j.stamp, h.pos, s.streaming_ms, s.topic, j.checkpoint_version, j.cursor_pos
    INTO version, stamp, head, streaming_ms, t, base, stored_pos
    FROM landline.queues s, landline.last_entry(q) j, landline.head(s.topic) h WHERE s.id = q;
    IF NOT FOUND THEN RETURN; END IF;
    IF version <> seen OR stamp <> seen_stamp THEN
        IF NOT EXISTS (SELECT FROM landline.journal j WHERE j.queue = q AND j.version = seen AND j.stamp = seen_stamp) THEN
            SELECT j.checkpoint, j.version INTO STRICT checkpoint, seen FROM landline.journal j WHERE j.queue = q AND j.version = base;
        END IF;
        entries := ARRAY(SELECT j.entry FROM landline.journal j WHERE j.queue = q AND j.version > seen ORDER BY j.version);
        pos := stored_pos;
    END IF;
    IF wanted > 0 AND pos < head THEN
        SELECT array_agg(c.end_pos), array_agg(c.published_ms), array_agg(c.directory), array_agg(c.excluded)
        INTO ends, times, directories, exclusions FROM landline.scan(t, q, pos, wanted) c;
    END IF;
    RETURN NEXT;
END $$;

-- Writes the entry after `seen`. Returns false, having written nothing, if that is not the queue's last entry.
CREATE FUNCTION landline.write_queue(
    durability int, q bigint, seen bigint, seen_stamp bigint, new_stamp bigint,
    cursor_at bigint, unacked_at bigint, needed_at bigint, done_messages bigint, done_bytes bigint, leased bigint,
    used_ms bigint, is_quiet boolean, new_entry bytea, new_checkpoint bytea
) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE j record;
BEGIN
    PERFORM landline.begin_write(durability), pg_advisory_xact_lock(landline.lock_key('queue', q));
    SELECT version, stamp, checkpoint_version, oldest_version INTO j FROM landline.last_entry(q);
    IF coalesce(j.version, 0) <> seen OR j.stamp <> seen_stamp THEN RETURN false; END IF;
    IF new_checkpoint IS NOT NULL THEN
        -- The entries since the previous checkpoint stay, for nodes that are slightly behind.
        DELETE FROM landline.journal WHERE queue = q AND version >= j.oldest_version AND version < j.checkpoint_version;
        j.oldest_version := coalesce(j.checkpoint_version, 1);
        j.checkpoint_version := seen + 1;
    END IF;
    INSERT INTO landline.journal VALUES (q, seen + 1, new_stamp, j.checkpoint_version, j.oldest_version,
        cursor_at, unacked_at, needed_at, done_messages, done_bytes, leased, used_ms, is_quiet, new_entry, new_checkpoint);
    RETURN true;
END $$;

-------------------------------------------------------------------------------------------------------------- the catalog

-- Writes a record, or deletes it if `new_body` is NULL, provided that it has the expected version (NULL for absent).
-- Returns the new version, or else the current one.
CREATE FUNCTION landline.write_record(
    durability int, k text, n bytea, expected bigint, new_body bytea, OUT written boolean, OUT result bigint
) LANGUAGE plpgsql AS $$
DECLARE latest bigint;
BEGIN
    PERFORM landline.begin_write(durability), pg_advisory_xact_lock(landline.lock_key('catalog', 0)),
            pg_advisory_xact_lock_shared(landline.lock_key('trim', 0));
    SELECT version INTO result FROM landline.records WHERE kind = k AND name = n;
    SELECT coalesce(max(version), 0) INTO latest FROM landline.changes;
    written := result IS NOT DISTINCT FROM expected;
    IF NOT written THEN
        -- "Already exists" is a confirmation too. A write makes the commit wait until the standbys have what was read.
        UPDATE landline.changes SET kind = kind WHERE version = latest;
        result := coalesce(result, 0);
        RETURN;
    END IF;
    result := latest + 1;
    INSERT INTO landline.changes VALUES (result, k, n);
    DELETE FROM landline.changes WHERE version = result - 10000;
    IF new_body IS NULL THEN
        DELETE FROM landline.records WHERE kind = k AND name = n;
    ELSE
        INSERT INTO landline.records VALUES (k, n, result, new_body)
        ON CONFLICT (kind, name) DO UPDATE SET version = result, body = new_body;
    END IF;
END $$;

-- Locks a topic and invalidates its publishers' routes. Returns whether the topic exists.
CREATE FUNCTION landline.reroute(t bigint) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    PERFORM pg_advisory_xact_lock(landline.lock_key('topic', t));
    UPDATE landline.topics SET route_version = greatest(route_version + 1, landline.now_ms()) WHERE id = t AND NOT deleted;
    RETURN FOUND;
END $$;

CREATE FUNCTION landline.open_topic(t bigint, topic_name text, retention bigint) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO landline.topics (id, name, route_version) VALUES (t, topic_name, 0) ON CONFLICT DO NOTHING;
    INSERT INTO landline.floors (topic) VALUES (t) ON CONFLICT DO NOTHING;
    IF NOT landline.reroute(t) THEN RETURN false; END IF;
    UPDATE landline.topics SET retention_ms = retention,
        retained_from = CASE WHEN retention_ms IS NULL THEN (SELECT pos FROM landline.head(t)) ELSE retained_from END
    WHERE id = t;
    RETURN true;
END $$;

CREATE FUNCTION landline.close_topic(t bigint) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    IF NOT landline.reroute(t) THEN RETURN false; END IF;
    UPDATE landline.topics SET deleted = true, retention_ms = NULL WHERE id = t;
    RETURN true;
END $$;

-- Creates or updates a queue. Returns where a new queue starts, NULLs for an existing one, and no row without the topic.
CREATE FUNCTION landline.open_queue(q bigint, t bigint, queue_name text, retention bigint)
RETURNS TABLE (pos bigint, bytes bigint) LANGUAGE plpgsql AS $$
BEGIN
    UPDATE landline.queues SET retention_ms = retention WHERE id = q;
    IF FOUND THEN
        RETURN NEXT;
    ELSIF landline.reroute(t) THEN
        INSERT INTO landline.queues (id, topic, name, retention_ms) VALUES (q, t, queue_name, retention);
        RETURN QUERY SELECT h.pos, h.bytes FROM landline.head(t) h;
    END IF;
END $$;

CREATE FUNCTION landline.detach_queue(q bigint) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE t bigint;
BEGIN
    UPDATE landline.queues SET attached = false WHERE id = q RETURNING topic INTO t;
    IF NOT FOUND THEN RETURN false; END IF;
    PERFORM landline.reroute(t);
    INSERT INTO landline.retired_queues VALUES (q) ON CONFLICT DO NOTHING;
    RETURN true;
END $$;

CREATE FUNCTION landline.close_queue(q bigint) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    IF NOT landline.detach_queue(q) THEN RETURN false; END IF;
    PERFORM pg_advisory_xact_lock(landline.lock_key('queue', q));
    DELETE FROM landline.journal WHERE queue = q;
    DELETE FROM landline.queues WHERE id = q;
    RETURN true;
END $$;

----------------------------------------------------------------------------------------------------------- background work

-- What notifications would have told a node: the record changes after `seen` and the state of some queues.
CREATE FUNCTION landline.poll(
    seen bigint, watched bigint[],
    OUT clock_ms bigint, OUT latest bigint, OUT kinds text[], OUT names bytea[], OUT stamps bigint[], OUT heads bigint[]
) LANGUAGE plpgsql STABLE AS $$
BEGIN
    clock_ms := landline.now_ms();
    SELECT coalesce(max(version), 0) INTO latest FROM landline.changes;
    SELECT coalesce(array_agg(kind), '{}'), coalesce(array_agg(name), '{}') INTO kinds, names
    FROM (SELECT * FROM landline.changes WHERE version > seen ORDER BY version) c;
    stamps := ARRAY(SELECT (SELECT stamp FROM landline.last_entry(q)) FROM unnest(watched) q);
    heads := ARRAY(SELECT (SELECT h.pos FROM landline.queues s, landline.head(s.topic) h WHERE s.id = q) FROM unnest(watched) q);
END $$;

-- The age, in transactions, of the oldest snapshot that keeps VACUUM from removing rows in this database.
CREATE FUNCTION landline.horizon_age() RETURNS int LANGUAGE sql STABLE AS $$
    SELECT greatest(
        (SELECT max(greatest(age(backend_xmin), age(backend_xid))) FROM pg_stat_activity
         WHERE (datname IS NULL OR datname = current_database()) AND usesysid IS NOT NULL AND pid <> pg_backend_pid()),
        (SELECT max(age(xmin)) FROM pg_replication_slots),
        (SELECT max(age(transaction)) FROM pg_prepared_xacts WHERE database = current_database()),
        0)
$$;

-- Deletes a topic's chunks before `target`, about `budget` bytes at most. Returns the bytes deleted.
CREATE FUNCTION landline.trim_topic(t bigint, target bigint, budget bigint) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE f landline.floors; c record; new_pos bigint; new_size bigint; q bigint; head bigint;
BEGIN
    SELECT * INTO f FROM landline.floors WHERE topic = t;
    FOR c IN SELECT end_pos, end_size FROM landline.chunks WHERE topic = t AND end_pos > f.pos AND end_pos <= target ORDER BY end_pos
    LOOP
        new_pos := c.end_pos;
        new_size := c.end_size;
        EXIT WHEN new_size - f.size >= budget;
    END LOOP;
    IF new_pos IS NULL THEN RETURN 0; END IF;
    SELECT pos INTO head FROM landline.head(t);
    DELETE FROM landline.chunks WHERE topic = t AND end_pos BETWEEN f.pos AND least(new_pos, head - 1);
    UPDATE landline.chunks SET body = '' WHERE topic = t AND end_pos = new_pos;
    FOR q IN SELECT id FROM landline.queues WHERE topic = t LOOP
        -- The last one carries the running totals.
        DELETE FROM landline.exclusions WHERE queue = q
            AND end_pos >= coalesce((SELECT x.end_pos FROM landline.last_exclusion(q, f.pos) x), 0)
            AND end_pos < (SELECT x.end_pos FROM landline.last_exclusion(q, new_pos) x);
    END LOOP;
    UPDATE landline.floors SET pos = new_pos, size = new_size WHERE topic = t;
    RETURN new_size - f.size;
END $$;

-- Deletes what no subscription, snapshot or topic retention needs at a time. Returns whether more remains to be deleted.
CREATE FUNCTION landline.trim(at_ms bigint, budget bigint) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE t record; q bigint; target bigint; freed bigint := 0; horizon int;
BEGIN
    IF NOT pg_try_advisory_xact_lock(landline.lock_key('trim', 0)) THEN RETURN false; END IF;
    PERFORM landline.begin_write(-1);
    FOR t IN SELECT s.*, h.pos AS head, f.pos AS floor
             FROM landline.topics s JOIN landline.floors f ON f.topic = s.id, landline.head(s.id) h WHERE h.pos > f.pos OR s.deleted
    LOOP
        SELECT least(t.head,
            (SELECT min(landline.locate(t.id, j.needed_pos, at_ms - s.retention_ms))
             FROM landline.queues s, landline.last_entry(s.id) j WHERE s.topic = t.id AND s.attached),
            (SELECT min(needed_pos) FROM landline.snapshots WHERE topic = t.id),
            CASE WHEN t.retention_ms IS NOT NULL THEN landline.locate(t.id, t.retained_from, at_ms - t.retention_ms) END)
        INTO target;
        IF target > t.floor THEN
            freed := freed + landline.trim_topic(t.id, target, budget - freed);
            EXIT WHEN freed >= budget;
        ELSIF t.deleted AND NOT EXISTS (SELECT FROM landline.queues WHERE topic = t.id)
                        AND NOT EXISTS (SELECT FROM landline.snapshots WHERE topic = t.id) THEN
            DELETE FROM landline.chunks WHERE topic = t.id AND end_pos >= t.floor;
            DELETE FROM landline.topics WHERE id = t.id;
        END IF;
    END LOOP;
    FOR q IN SELECT id FROM landline.retired_queues LIMIT 100 LOOP
        DELETE FROM landline.exclusions WHERE ctid = ANY (ARRAY(SELECT ctid FROM landline.exclusions WHERE queue = q LIMIT 50000));
        EXIT WHEN FOUND;
        DELETE FROM landline.retired_queues WHERE id = q;
    END LOOP;
    horizon := landline.horizon_age();
    DELETE FROM landline.trimmed WHERE age(xmin) > horizon;
    IF freed > 0 THEN INSERT INTO landline.trimmed VALUES (freed); END IF;
    RETURN freed >= budget;
END $$;

CREATE FUNCTION landline.usage(OUT stored_bytes bigint, OUT pinned_bytes bigint, OUT horizon_age bigint) LANGUAGE plpgsql AS $$
BEGIN
    horizon_age := landline.horizon_age();
    SELECT coalesce(sum(h.size - f.size), 0) INTO stored_bytes FROM landline.floors f, landline.head(f.topic) h;
    SELECT coalesce(sum(size), 0) INTO pinned_bytes FROM landline.trimmed WHERE horizon_age > 0 AND age(xmin) <= horizon_age;
END $$;

-- A plan made while a table is small is a sequential scan, and it stays cached while the table grows.
DO $$
DECLARE f text;
BEGIN
    FOREACH f IN ARRAY '{append,locate,scan,totals,bodies,read_queue,write_queue,write_record,close_queue,poll,trim,usage}'::text[]
    LOOP
        EXECUTE format('ALTER FUNCTION landline.%I SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off '
                       'SET jit = off SET plan_cache_mode = force_generic_plan', f);
    END LOOP;
END $$;
