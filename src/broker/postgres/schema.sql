-- The current tables, views and functions, for reading only: nothing runs this file. It leaves out privileges, initial rows and the
-- settings that DO blocks give to functions. To change the schema, add a revision, and then regenerate this file:
--
--     UPDATE_GOLDEN=1 cargo test --lib postgres::tests::schema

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

-- Messages from publish() that no node has moved into the log yet.
CREATE TABLE landline.outbox (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    topic text NOT NULL,
    data bytea NOT NULL,
    attributes jsonb NOT NULL,
    ordering_key text NOT NULL
) WITH (vacuum_truncate = off, autovacuum_vacuum_cost_delay = 0);

CREATE TABLE landline.rejected (
    LIKE landline.outbox,
    reason text NOT NULL,
    rejected_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (id)
);

-- No row below `id` remains or can still be committed, so scans skip the dead rows there. `candidate` becomes the floor
-- once every transaction before `horizon` has ended.
CREATE TABLE landline.outbox_floor (id bigint NOT NULL, candidate bigint NOT NULL, horizon xid8 NOT NULL);

ALTER TABLE landline.outbox_floor REPLICA IDENTITY FULL;

-- Calls none of the schema's functions, so that SELECT on `backlog` is the only privilege a reader needs.
CREATE VIEW landline.queue_statistics AS
SELECT q.id, q.name, t.name AS topic, q.retention_ms, b.messages, b.bytes, j.in_flight, j.quiet,
       greatest(j.active_ms, q.streaming_ms) AS active_ms,
       CASE WHEN b.messages > 0 THEN oldest.published_ms END AS oldest_ms,
       j.unacked_pos >= f.pos AND j.unacked_pos < j.cursor_pos AS oldest_is_exact
FROM landline.queues q
JOIN landline.topics t ON t.id = q.topic
JOIN landline.floors f ON f.topic = q.topic
CROSS JOIN LATERAL (SELECT * FROM landline.journal WHERE queue = q.id ORDER BY version DESC LIMIT 1) j
LEFT JOIN LATERAL (SELECT * FROM landline.chunks WHERE topic = q.topic ORDER BY end_pos DESC LIMIT 1) head ON true
LEFT JOIN LATERAL (
    SELECT end_messages + CASE WHEN log_bytes IS NULL THEN 0 ELSE head.end_pos - end_pos END AS end_messages,
           end_bytes + coalesce(head.end_bytes - log_bytes, 0) AS end_bytes, log_bytes IS NOT NULL AS is_sparse
    FROM landline.verdicts WHERE queue = q.id ORDER BY end_pos DESC LIMIT 1
) x ON true
CROSS JOIN LATERAL (SELECT greatest(j.unacked_pos, f.pos) AS pos) low
LEFT JOIN LATERAL (
    SELECT * FROM landline.chunks WHERE topic = q.topic AND end_pos > CASE
        WHEN x.is_sparse AND (
            SELECT log_bytes IS NOT NULL FROM landline.verdicts WHERE queue = q.id AND end_pos <= low.pos ORDER BY end_pos DESC LIMIT 1)
        THEN (SELECT end_pos - 1 FROM landline.verdicts WHERE queue = q.id AND end_pos > low.pos ORDER BY end_pos LIMIT 1)
        ELSE low.pos END
    ORDER BY end_pos LIMIT 1
) oldest ON true
CROSS JOIN LATERAL (
    SELECT coalesce(least(head.end_pos - coalesce(x.end_messages, 0) - j.settled_messages, head.end_pos - f.pos), 0) AS messages,
           CASE WHEN head.end_pos > f.pos THEN head.end_bytes - coalesce(x.end_bytes, 0) - j.settled_bytes ELSE 0 END AS bytes
) b
WHERE q.attached;

CREATE VIEW landline.backlog AS
SELECT name AS subscription, topic, messages, bytes, in_flight, to_timestamp(oldest_ms / 1000.0) AS oldest_publish_time
FROM landline.queue_statistics;

-- The sequence that `outbox_floor` refers to, and when the rows below the floor were last looked for.
-- Restarting or restoring a sequence gives it a new file.
CREATE TABLE landline.outbox_sequence (filenode oid NOT NULL, swept_ms bigint NOT NULL);

ALTER TABLE landline.outbox_sequence REPLICA IDENTITY FULL;

-- A TOAST table with any option of its own inherits no autovacuum settings, and a throttled vacuum falls behind the publishers.
ALTER TABLE landline.chunks SET (toast.autovacuum_vacuum_scale_factor = 0.02, toast.autovacuum_vacuum_cost_delay = 0);

-- An index of the gaps. `freed` is how much of the running total of space a gap no longer takes.
CREATE TABLE landline.gaps (
    topic bigint REFERENCES landline.topics ON DELETE CASCADE,
    end_pos bigint,
    start_pos bigint NOT NULL,
    freed bigint NOT NULL,
    PRIMARY KEY (topic, end_pos)
) WITH (vacuum_truncate = off);

CREATE TABLE landline.compactions (
    topic bigint PRIMARY KEY REFERENCES landline.topics ON DELETE CASCADE,
    freed bigint NOT NULL DEFAULT 0,      -- the sum over its gaps
    progress bigint NOT NULL DEFAULT 0,   -- published plus settled bytes when the last pass began
    finished_ms bigint NOT NULL DEFAULT 0
);

-- A pass writes only while its ticket exists. A seek can make messages needed again, and deletes the ticket. A crash or a
-- failover can lose the acks that the pass has read, and empties an unlogged table.
CREATE UNLOGGED TABLE landline.compaction_tickets (topic bigint PRIMARY KEY, ticket bigint NOT NULL, renewed_ms bigint NOT NULL);

CREATE TABLE landline.publish_keys (
    high bigint,     -- the two halves of the key's hash
    low bigint NOT NULL,
    topic bigint,
    ordinal bigint,  -- counts the keys of the topic
    message_id bigint NOT NULL,
    expires_ms bigint NOT NULL,
    PRIMARY KEY (high, topic, ordinal)
) WITH (vacuum_truncate = off, autovacuum_vacuum_cost_delay = 0);

-- The keys that one append recorded. `expires_ms` is 0 once they are all past the topic's limit.
CREATE TABLE landline.key_batches (
    topic bigint,
    end_ordinal bigint,
    expires_ms bigint NOT NULL,
    highs bigint[] NOT NULL,
    PRIMARY KEY (topic, end_ordinal)
) WITH (vacuum_truncate = off, autovacuum_vacuum_cost_delay = 0);

ALTER TABLE landline.key_batches ALTER highs SET STORAGE EXTERNAL;

CREATE INDEX ON landline.key_batches (expires_ms);

-- Topics that may need earlier messages than they did, because of a seek or a longer retention period.
CREATE TABLE landline.rewinds (topic bigint NOT NULL);

ALTER TABLE landline.rewinds REPLICA IDENTITY FULL;

-- The exceptions to `outbox_floor`: transactions that were still open when it rose. Each may commit rows from `id` on.
CREATE TABLE landline.outbox_writers (xid xid8 PRIMARY KEY, id bigint NOT NULL);

-- A row with `log_bytes`, which is its chunk's `end_bytes`, is *sparse*: the queue rejected every later chunk that has no row.
-- All rows after a sparse one are sparse. Before the first, a chunk without a row was accepted. An empty bitmap rejects nothing.
ALTER TABLE landline.exclusions ADD log_bytes bigint;

ALTER TABLE landline.exclusions RENAME TO verdicts;

-- The topics that may have sparse queues. Every filtered queue of the route with this version is sparse.
CREATE TABLE landline.sparse_topics (
    topic bigint PRIMARY KEY REFERENCES landline.topics ON DELETE CASCADE,
    route_version bigint NOT NULL
);

-- Publishes for which the changes of a topic's route wait.
CREATE UNLOGGED TABLE landline.route_holds (topic bigint, ticket bigint, until_ms bigint NOT NULL, PRIMARY KEY (topic, ticket));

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
    ignored := set_config('lock_timeout',
        coalesce(nullif(current_setting('landline_broker.lock_timeout', true), ''), '10s'), true);
END $$;

CREATE FUNCTION landline.head(t bigint) RETURNS TABLE (pos bigint, bytes bigint, size bigint, published_ms bigint)
LANGUAGE sql STABLE AS $$
    SELECT coalesce(c.end_pos, 0), coalesce(c.end_bytes, 0), coalesce(c.end_size, 0), coalesce(c.published_ms, 0)
    FROM (SELECT) one LEFT JOIN (SELECT * FROM landline.chunks WHERE topic = t ORDER BY end_pos DESC LIMIT 1) c ON true
$$;

CREATE FUNCTION landline.last_exclusion(q bigint, up_to bigint) RETURNS SETOF landline.verdicts LANGUAGE sql STABLE AS $$
    SELECT * FROM landline.verdicts WHERE queue = q AND end_pos <= up_to ORDER BY end_pos DESC LIMIT 1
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
-- The chunks that a sparse queue rejected are left out, except the newest. Placeholders with one rejected message each stand
-- in for them where callers need that: a result without `pos` means that messages have expired, and a queue's cursor moves past
-- rejected chunks only once there are 16.
CREATE FUNCTION landline.scan(t bigint, q bigint, pos bigint, wanted bigint)
RETURNS TABLE (end_pos bigint, published_ms bigint, directory bytea, excluded bytea) LANGUAGE plpgsql STABLE AS $$
DECLARE n int; low bigint; sparse_from bigint; is_sparse boolean; newest record; chunks int := 0;
        placeholder bytea := decode('01010000', 'hex'); rejected bytea := decode('01', 'hex');
BEGIN
    SELECT greatest(scan.pos, f.pos), x.end_pos INTO low, sparse_from
    FROM landline.floors f, landline.last_exclusion(q, greatest(scan.pos, f.pos)) x WHERE f.topic = t AND x.log_bytes IS NOT NULL;
    IF NOT FOUND THEN
        FOR end_pos, published_ms, directory, n, excluded, is_sparse IN
            SELECT c.end_pos, c.published_ms, c.directory, CASE WHEN c.first_id < 0 THEN 0 ELSE c.messages END,
                   x.bitmap, x.log_bytes IS NOT NULL
            FROM landline.chunks c
            LEFT JOIN LATERAL (SELECT * FROM landline.verdicts x WHERE x.queue = q AND x.end_pos = c.end_pos LIMIT 1) x ON true
            WHERE c.topic = t AND c.end_pos > pos ORDER BY c.end_pos LIMIT 2000
        LOOP
            RETURN NEXT;
            wanted := wanted - n + coalesce(bit_count(excluded), 0);
            IF wanted <= 0 THEN RETURN; END IF;
            EXIT WHEN is_sparse;
        END LOOP;
        IF is_sparse IS NOT TRUE THEN RETURN; END IF;
        low := end_pos;
    END IF;

    SELECT c.end_pos, c.published_ms, c.directory, c.messages, x.bitmap INTO newest
    FROM (SELECT * FROM landline.chunks k WHERE k.topic = t ORDER BY k.end_pos DESC LIMIT 1) c,
         landline.verdict(q, c.end_pos, c.end_bytes, c.first_id, c.messages) x;
    -- Trimming deletes a queue's rows in order, so none after `sparse_from` is missing.
    IF sparse_from <= pos THEN
        low := pos;
        RETURN QUERY SELECT pos + 1, c.published_ms, placeholder, rejected
        FROM landline.next_match(t, q, pos) c WHERE c.end_pos - c.messages > pos;
    END IF;
    FOR end_pos, published_ms, directory, n, excluded IN
        SELECT c.end_pos, c.published_ms, c.directory, CASE WHEN c.first_id < 0 THEN 0 ELSE c.messages END, x.bitmap
        FROM landline.verdicts x, landline.chunk_at(t, x.end_pos - 1) c WHERE x.queue = q AND x.end_pos > low ORDER BY x.end_pos
    LOOP
        RETURN NEXT;
        wanted := wanted - n + bit_count(excluded);
        chunks := chunks + 1;
        low := end_pos;
        IF wanted <= 0 OR chunks = 2000 OR end_pos = newest.end_pos THEN RETURN; END IF;
    END LOOP;
    IF newest.end_pos > (CASE WHEN is_sparse THEN low ELSE pos END) THEN
        RETURN QUERY SELECT p, newest.published_ms, placeholder, rejected
        FROM generate_series(low + 1, least(low + 16, newest.end_pos - newest.messages)) p;
        RETURN QUERY SELECT newest.end_pos, newest.published_ms, newest.directory, newest.bitmap;
    END IF;
END $$;

-- The chunks at some ascending positions, without bodies, with the queue's running totals at the end of each.
CREATE FUNCTION landline.totals(t bigint, q bigint, positions bigint[])
RETURNS TABLE (end_pos bigint, published_ms bigint, directory bytea, excluded bytea, end_messages bigint, end_bytes bigint)
LANGUAGE plpgsql STABLE AS $$
DECLARE pos bigint;
BEGIN
    FOREACH pos IN ARRAY positions LOOP
        CONTINUE WHEN pos < end_pos;
        SELECT c.end_pos, c.published_ms, c.directory, x.bitmap,
               c.end_pos - coalesce(x.end_messages, 0), c.end_bytes - coalesce(x.end_bytes, 0)
        INTO end_pos, published_ms, directory, excluded, end_messages, end_bytes
        FROM landline.chunk_at(t, pos) c LEFT JOIN landline.verdict(q, c.end_pos, c.end_bytes, c.first_id, c.messages) x ON true;
        EXIT WHEN NOT FOUND;
        RETURN NEXT;
    END LOOP;
END $$;

-- The chunks at some ascending positions, until their bodies reach `max_bytes`.
-- One scan serves a run of consecutive positions, because a backlog that was published one message at a time has a chunk for each.
CREATE FUNCTION landline.bodies(t bigint, positions bigint[], max_bytes bigint)
RETURNS TABLE (end_pos bigint, published_ms bigint, directory bytea, first_id bigint, body bytea) LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off SET plan_cache_mode = force_generic_plan
SET lock_timeout = '2s' AS $$
DECLARE pos bigint; low bigint; high bigint;
BEGIN
    -- The last element ends the last run.
    FOREACH pos IN ARRAY positions || -1::bigint LOOP
        IF pos = high + 1 THEN
            high := pos;
            CONTINUE;
        END IF;

        low := greatest(low, end_pos);
        IF low <= high THEN
            FOR end_pos, published_ms, directory, first_id, body IN
                SELECT c.end_pos, c.published_ms, c.directory, c.first_id, c.body
                FROM landline.chunks c WHERE c.topic = t AND c.end_pos > low ORDER BY c.end_pos LIMIT high - low + 1
            LOOP
                RETURN NEXT;
                max_bytes := max_bytes - length(body);
                EXIT WHEN max_bytes <= 0 OR end_pos > high;
            END LOOP;
            EXIT WHEN NOT FOUND OR max_bytes <= 0;
        END IF;
        low := pos;
        high := pos;
    END LOOP;
END $$;

CREATE FUNCTION landline.last_entry(q bigint) RETURNS SETOF landline.journal LANGUAGE sql STABLE AS $$
    SELECT * FROM landline.journal WHERE queue = q ORDER BY version DESC LIMIT 1
$$;

-- Brings a node up to date; returns no row if the queue does not exist. The result has the entries after `seen`, or
-- a checkpoint and the entries after that if the node's last entry is no longer stored, followed by the columns of scan().
CREATE FUNCTION landline.read_journal(q bigint, seen bigint, seen_stamp bigint, pos bigint, wanted bigint)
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
    SELECT version, stamp, checkpoint_version, oldest_version, needed_pos INTO j FROM landline.last_entry(q);
    IF coalesce(j.version, 0) <> seen OR j.stamp <> seen_stamp THEN RETURN false; END IF;
    IF needed_at < j.needed_pos THEN INSERT INTO landline.rewinds SELECT topic FROM landline.queues WHERE id = q; END IF;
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

-- Writes a record, or deletes it if `new_body` is NULL, provided that it has the expected version (NULL for absent).
-- Returns the new version, or else the current one.
CREATE FUNCTION landline.write_record(
    durability int, k text, n bytea, expected bigint, new_body bytea, OUT written boolean, OUT result bigint
) LANGUAGE plpgsql AS $$
DECLARE latest bigint;
BEGIN
    PERFORM landline.begin_write(durability), pg_advisory_xact_lock(landline.lock_key('catalog', 0)),
            pg_advisory_xact_lock_shared(landline.lock_key('trim', 0));
    PERFORM landline.limit_lock_waits('1s');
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
    -- A conflicting insert would wait for a trim that is waiting for the caller.
    IF FOUND THEN INSERT INTO landline.floors (topic) VALUES (t); END IF;
    IF NOT landline.reroute(t) THEN RETURN false; END IF;
    INSERT INTO landline.rewinds SELECT t FROM landline.topics WHERE id = t AND retention_ms < retention;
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
    INSERT INTO landline.rewinds SELECT topic FROM landline.queues WHERE id = q AND retention_ms < retention;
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
    -- A conflicting insert would wait for a trim that is waiting for the caller.
    INSERT INTO landline.retired_queues SELECT q WHERE NOT EXISTS (SELECT FROM landline.retired_queues WHERE id = q);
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

-- What notifications would have told a node: the record changes after `seen` and the state of some queues.
CREATE FUNCTION landline.poll_changes(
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
DECLARE f landline.floors; c record; new_pos bigint; new_size bigint; in_gaps bigint := 0; q bigint; head bigint;
BEGIN
    SELECT * INTO f FROM landline.floors WHERE topic = t;
    FOR c IN SELECT end_pos, end_size, first_id FROM landline.chunks
             WHERE topic = t AND end_pos > f.pos AND end_pos <= target ORDER BY end_pos
    LOOP
        new_pos := c.end_pos;
        new_size := c.end_size;
        IF c.first_id < 0 THEN
            DELETE FROM landline.gaps WHERE topic = t AND end_pos = new_pos RETURNING in_gaps + freed INTO STRICT in_gaps;
        END IF;
        EXIT WHEN new_size - f.size - in_gaps >= budget;
    END LOOP;
    IF new_pos IS NULL THEN RETURN 0; END IF;
    SELECT pos INTO head FROM landline.head(t);
    DELETE FROM landline.chunks WHERE topic = t AND end_pos BETWEEN f.pos AND least(new_pos, head - 1);
    UPDATE landline.chunks SET body = '' WHERE topic = t AND end_pos = new_pos;
    FOR q IN SELECT id FROM landline.queues, landline.last_exclusion(id, new_pos) x WHERE topic = t AND x.end_pos > f.pos LOOP
        -- The last one carries the running totals.
        DELETE FROM landline.verdicts WHERE queue = q
            AND end_pos >= coalesce((SELECT x.end_pos FROM landline.last_exclusion(q, f.pos) x), 0)
            AND end_pos < (SELECT x.end_pos FROM landline.last_exclusion(q, new_pos) x);
    END LOOP;
    UPDATE landline.floors SET pos = new_pos, size = new_size WHERE topic = t;
    IF in_gaps <> 0 THEN UPDATE landline.compactions SET freed = freed - in_gaps WHERE topic = t; END IF;
    RETURN new_size - f.size - in_gaps;
END $$;

CREATE FUNCTION landline.usage(OUT stored_bytes bigint, OUT pinned_bytes bigint, OUT horizon_age bigint)
LANGUAGE plpgsql AS $$
BEGIN
    horizon_age := landline.horizon_age();
    SELECT coalesce(sum(h.size - f.size), 0) - (SELECT coalesce(sum(freed), 0) FROM landline.compactions)
    INTO stored_bytes FROM landline.floors f, landline.head(f.topic) h;
    SELECT coalesce(sum(size), 0) INTO pinned_bytes FROM landline.trimmed WHERE horizon_age > 0 AND age(xmin) <= horizon_age;
END $$;

-- Takes no lock and sends no notification, so the caller's transaction never delays another publisher.
CREATE FUNCTION landline.publish(topic text, data bytea, attributes jsonb DEFAULT NULL, ordering_key text DEFAULT NULL)
RETURNS bigint LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE row_id bigint;
BEGIN
    data := coalesce(data, '');
    attributes := coalesce(nullif(attributes, 'null'), '{}');
    ordering_key := coalesce(ordering_key, '');
    IF topic IS NULL OR topic !~ '^projects/[^/]+/topics/[^/]+$' OR length(topic) > 1024 THEN
        RAISE invalid_parameter_value USING MESSAGE = 'topic must have the form projects/PROJECT/topics/TOPIC';
    ELSIF jsonb_typeof(attributes) <> 'object' OR attributes @? 'strict $.* ? (@.type() != "string")' THEN
        RAISE invalid_parameter_value USING MESSAGE = 'attributes must be a JSON object whose values are strings';
    ELSIF length(data)::bigint + octet_length(attributes::text) + octet_length(ordering_key) > 10000000 THEN
        RAISE program_limit_exceeded USING MESSAGE = 'a message may have at most 10000000 bytes';
    END IF;
    -- The floor relies on a transaction having its id before it draws a row id.
    PERFORM pg_current_xact_id();
    INSERT INTO landline.outbox (topic, data, attributes, ordering_key) VALUES (topic, data, attributes, ordering_key)
    RETURNING id INTO row_id;
    RETURN row_id;
END $$;

CREATE FUNCTION landline.raise_outbox_floor() RETURNS void LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
DECLARE f landline.outbox_floor; drawn bigint; raised bigint; seen pg_snapshot;
BEGIN
    -- The horizon must be an id that is assigned after the sequence was read.
    IF pg_current_xact_id_if_assigned() IS NOT NULL OR NOT pg_try_advisory_xact_lock(landline.lock_key('outbox floor', 0)) THEN
        RETURN;
    END IF;
    PERFORM landline.begin_write(-1);
    SELECT * INTO f FROM landline.outbox_floor;
    SELECT last_value INTO drawn FROM landline.outbox_id_seq;
    -- An open transaction also keeps the old versions of the floor's row, so the floor then rises in larger steps.
    IF landline.first_late_row() IS NULL
       AND (drawn = f.id OR drawn - f.id BETWEEN 0 AND 100 AND EXISTS (SELECT FROM landline.outbox_writers)) THEN
        RETURN;
    END IF;

    SELECT pg_current_snapshot(), least(f.candidate, min(id)) INTO seen, raised
    FROM landline.outbox WHERE id >= (SELECT least(f.id, landline.first_late_row()));
    -- Such a horizon was restored from a dump of another server.
    IF f.horizon >= pg_snapshot_xmax(seen) THEN raised := least(raised, f.id); END IF;

    DELETE FROM landline.outbox_writers WHERE xid NOT IN (SELECT pg_snapshot_xip(seen));
    INSERT INTO landline.outbox_writers AS w SELECT x, f.id FROM pg_snapshot_xip(seen) x WHERE x < f.horizon AND raised > f.id
    ON CONFLICT (xid) DO UPDATE SET id = f.id WHERE w.id > f.id;
    UPDATE landline.outbox_floor SET id = raised, candidate = drawn, horizon = pg_current_xact_id();
END $$;

-- Those of some queues whose statistics are exact without replaying their journals.
CREATE FUNCTION landline.quiet_queues(ids bigint[], at_ms bigint) RETURNS SETOF landline.queue_statistics LANGUAGE sql STABLE
SET jit = off AS $$
    SELECT * FROM landline.queue_statistics
    WHERE id = ANY (ids) AND quiet AND (messages = 0 OR oldest_is_exact AND oldest_ms + retention_ms > at_ms)
$$;

-- Returns false if the node's clock is more than a second off, or if the log lacks a chunk that the node has read. Behind a
-- pooler, a failover can come between the read and the write without breaking the node's connection.
-- Chunk i ends at ends[i] and was published between earliest[i] and latest[i]. Chunks that have been trimmed count as present.
CREATE FUNCTION landline.may_write(q bigint, clock_ms bigint, ends bigint[], earliest bigint[], latest bigint[])
RETURNS boolean LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan
SET lock_timeout = '10s' AS $$
BEGIN
    IF abs(landline.now_ms() - clock_ms) > 1000 THEN RETURN false; END IF;
    IF cardinality(ends) = 0 THEN RETURN true; END IF;
    PERFORM pg_advisory_xact_lock(landline.lock_key('queue', q));
    FOR i IN 1 .. cardinality(ends) LOOP
        PERFORM FROM landline.queues s JOIN landline.floors f ON f.topic = s.topic
        WHERE s.id = q AND (ends[i] <= f.pos OR (
            SELECT c.published_ms BETWEEN earliest[i] AND latest[i] FROM landline.chunks c
            WHERE c.topic = s.topic AND c.end_pos = ends[i]));
        IF NOT FOUND THEN RETURN false; END IF;
    END LOOP;
    RETURN true;
END $$;

-- The floor, or NULL if the sequence has been set back since the floor was chosen.
CREATE FUNCTION landline.valid_outbox_floor() RETURNS bigint LANGUAGE plpgsql SET jit = off AS $$
BEGIN
    RETURN (SELECT f.id FROM landline.outbox_floor f, landline.outbox_sequence s, landline.outbox_id_seq drawn
            WHERE s.filenode = pg_relation_filenode('landline.outbox_id_seq') AND drawn.last_value >= greatest(f.id, f.candidate));
END $$;

-- The oldest committed rows of one topic, or of all but the `skipped` ones. `stamp` tells apart rows that got the same id.
-- A row whose text has no UTF-8 form is returned without it. If the outbox is locked, the last row has no id.
CREATE FUNCTION landline.outbox_rows(max_rows bigint, max_bytes bigint, only_topic text, skipped text[])
RETURNS TABLE (id bigint, stamp bigint, topic text, data bytea, attributes text, ordering_key text, readable boolean)
LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off SET lock_timeout = '100ms' AS $$
DECLARE first_id bigint; valid_topic text; ignored bytea;
BEGIN
    LOCK landline.outbox IN ACCESS SHARE MODE NOWAIT;
    first_id := coalesce(landline.valid_outbox_floor(), 0);
    FOR id, stamp, topic, data, attributes, ordering_key IN
        SELECT o.id, o.xmin::text::bigint, o.topic, o.data, o.attributes::text, o.ordering_key FROM landline.outbox o
        WHERE o.id >= (SELECT least(first_id, f.id, landline.first_late_row()) FROM landline.outbox_floor f)
          AND o.topic <> ALL (skipped) AND (only_topic IS NULL OR o.topic = only_topic)
        ORDER BY o.id LIMIT max_rows
    LOOP
        max_bytes := max_bytes - length(data) - octet_length(attributes) - octet_length(ordering_key);
        valid_topic := '';
        BEGIN
            ignored := convert_to(topic, 'UTF8');
            valid_topic := topic;
            ignored := convert_to(attributes, 'UTF8');
            ignored := convert_to(ordering_key, 'UTF8');
            readable := true;
        EXCEPTION WHEN data_exception THEN
            SELECT valid_topic, NULL, NULL, NULL, false INTO topic, data, attributes, ordering_key, readable;
        END;
        RETURN NEXT;
        EXIT WHEN max_bytes <= 0;
    END LOOP;
EXCEPTION WHEN lock_not_available THEN
    id := NULL;
    RETURN NEXT;
END $$;

-- Copies a row to `rejected`. `why` is UTF-8, and is escaped if the database's encoding cannot represent it.
CREATE FUNCTION landline.reject_outbox_row(row_id bigint, why bytea) RETURNS void LANGUAGE plpgsql AS $$
DECLARE o landline.outbox; cause text; note text := '';
BEGIN
    SELECT * INTO o FROM landline.outbox WHERE id = row_id;
    IF NOT FOUND THEN RETURN; END IF;
    BEGIN
        cause := convert_from(why, 'UTF8');
    EXCEPTION WHEN data_exception THEN
        cause := encode(why, 'escape');
    END;
    LOOP
        INSERT INTO landline.rejected VALUES (o.id, o.topic, o.data, o.attributes, o.ordering_key, cause || note)
        ON CONFLICT DO NOTHING;
        EXIT WHEN FOUND;
        -- A row from before a restart of the sequence has this id.
        SELECT max(id) + 1, format(' (outbox ID %s)', row_id) INTO o.id, note FROM landline.rejected;
    END LOOP;
END $$;

-- Removes rows of one topic, keeping some in `rejected`. Returns false if another node has taken or is taking any of them,
-- and NULL if an application has locked them. The caller must then roll back.
CREATE FUNCTION landline.take_outbox_rows(durability int, ids bigint[], stamps bigint[], rejected_ids bigint[], reasons bytea[])
RETURNS boolean LANGUAGE plpgsql SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
DECLARE topic_key bigint; taken bigint;
BEGIN
    PERFORM landline.begin_write(durability);
    PERFORM set_config('lock_timeout', '100ms', true);
    LOCK landline.outbox IN ROW EXCLUSIVE MODE NOWAIT;
    SELECT landline.lock_key('outbox topic', hashtextextended(topic, 0)) INTO topic_key FROM landline.outbox WHERE id = ids[1];
    -- take_outbox() takes the first of these locks exclusively.
    IF NOT FOUND OR NOT pg_try_advisory_xact_lock_shared(landline.lock_key('outbox', 0))
                 OR NOT pg_try_advisory_xact_lock(topic_key) THEN
        RETURN false;
    END IF;
    FOR i IN 1 .. cardinality(rejected_ids) LOOP
        PERFORM landline.reject_outbox_row(rejected_ids[i], reasons[i]);
    END LOOP;
    DELETE FROM landline.outbox WHERE id = ANY (ids) AND xmin::text::bigint = ANY (stamps);
    GET DIAGNOSTICS taken = ROW_COUNT;
    RETURN taken = cardinality(ids);
EXCEPTION WHEN lock_not_available THEN
    RETURN NULL;
END $$;

-- Raises the floor, or resets it if rows can be below it. setval() can set the sequence back unnoticed, so every five minutes
-- this also looks for such rows.
CREATE FUNCTION landline.maintain_outbox_floor() RETURNS void LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET lock_timeout = '100ms' AS $$
DECLARE first_id bigint;
BEGIN
    IF NOT pg_try_advisory_xact_lock(landline.lock_key('outbox floor', 0)) THEN RETURN; END IF;
    LOCK landline.outbox IN ACCESS SHARE MODE NOWAIT;
    first_id := landline.valid_outbox_floor();
    IF first_id = 0 OR first_id > 0 AND (SELECT abs(landline.now_ms() - swept_ms) < 300000 FROM landline.outbox_sequence) THEN
        PERFORM landline.raise_outbox_floor();
        RETURN;
    END IF;
    PERFORM landline.begin_write(-1);
    IF first_id IS NULL OR EXISTS (SELECT FROM landline.outbox WHERE id < first_id) THEN
        UPDATE landline.outbox_floor SET id = 0, candidate = 0, horizon = '0';
    END IF;
    UPDATE landline.outbox_sequence SET filenode = pg_relation_filenode('landline.outbox_id_seq'), swept_ms = landline.now_ms();
EXCEPTION WHEN lock_not_available THEN
    RETURN;
END $$;

-- The first position from `low` on whose chunk has a message that passed the queue's filter; `high` if there is none before it.
-- The queue's running total is constant across the chunks that its filter rejected whole, so they can be bisected.
-- A gap that compaction has left counts as rejected.
CREATE FUNCTION landline.skip_excluded(t bigint, q bigint, low bigint, high bigint) RETURNS bigint LANGUAGE plpgsql STABLE AS $$
DECLARE probe bigint := low; c record; first_total bigint;
BEGIN
    WHILE low < high LOOP
        SELECT k.end_pos - k.messages AS start_pos, k.end_pos, k.end_pos - coalesce(x.end_messages, 0) AS total,
               k.first_id < 0 OR bit_count(x.bitmap) = k.messages AS rejected, x.is_sparse
        INTO STRICT c FROM landline.chunk_at(t, probe) k
        LEFT JOIN landline.verdict(q, k.end_pos, k.end_bytes, k.first_id, k.messages) x ON true;
        first_total := coalesce(first_total, c.total);
        IF c.rejected AND c.total = first_total THEN low := c.end_pos; ELSE high := least(probe, c.start_pos); END IF;
        probe := (low + high) / 2;
        IF c.is_sparse AND low = c.end_pos AND low < high THEN
            low := least(high, (SELECT end_pos - messages FROM landline.next_match(t, q, low)));
            probe := low;
        END IF;
    END LOOP;
    RETURN low;
END $$;

-- Takes the trim lock and sets up an asynchronous commit. Returns false if the lock is busy. Catalog writes share
-- it, so merely trying it would seldom succeed while they go on.
-- It first takes the cleanup lock, which excludes trim_topics().
CREATE FUNCTION landline.begin_cleanup() RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    PERFORM landline.limit_lock_waits('250ms');
    PERFORM pg_advisory_xact_lock(landline.lock_key('cleanup', 0));
    PERFORM pg_advisory_xact_lock(landline.lock_key('trim', 0));
    PERFORM landline.begin_write(-1);
    RETURN true;
EXCEPTION WHEN lock_not_available THEN
    RETURN false;
END $$;

-- An estimate of the journal's space, including the rows that VACUUM has not removed or that an open snapshot keeps. The size of
-- its files will not do, because they never shrink.
CREATE FUNCTION landline.journal_bytes() RETURNS bigint LANGUAGE plpgsql SET jit = off AS $$
BEGIN
    RETURN (SELECT (pg_stat_get_live_tuples(c.oid) + pg_stat_get_dead_tuples(c.oid)) * (160 + coalesce(
                       (SELECT avg_width FROM pg_stats
                        WHERE schemaname = n.nspname AND tablename = 'journal' AND attname = 'entry'), 40))
                   + (pg_stat_get_live_tuples(c.reltoastrelid) + pg_stat_get_dead_tuples(c.reltoastrelid)) * 2048
            FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace WHERE c.oid = 'landline.journal'::regclass);
END $$;

-- Writes one entry without a checkpoint to each of some distinct queues, under the conditions of may_write() and write_queue().
-- The c_ arrays describe the chunks that entry c_entries[k] relies on. If the node knows a chunk only from a notification,
-- c_contents has its directory followed by the queue's bitmap. The chunks marked in c_wanted are returned.
-- Every call starts each plan anew, which costs as much as several rows. The plans therefore have few columns and no aggregates.
CREATE FUNCTION landline.write_entries(
    durability int, clock_ms bigint,
    ids bigint[], seen bigint[], seen_stamps bigint[], new_stamps bigint[], cursors bigint[], unacked bigint[], needed bigint[],
    done_messages bigint[], done_bytes bigint[], leased bigint[], used_ms bigint[], are_quiet boolean[], entries bytea[],
    c_entries bigint[], c_topics bigint[], c_ends bigint[], c_earliest bigint[], c_latest bigint[], c_contents bytea[],
    c_wanted boolean[],
    OUT written bigint[], OUT fetched bigint[], OUT fetched_ids bigint[], OUT fetched_directories bytea[], OUT fetched_bodies bytea[]
) LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off SET plan_cache_mode = force_generic_plan
AS $$
DECLARE locked int[] := '{}'; refuted bigint[]; chunk record; ignored text;
BEGIN
    IF abs(landline.now_ms() - clock_ms) > 1000 THEN RETURN; END IF;
    ignored := landline.begin_write(durability);
    ignored := set_config('lock_timeout', '100ms', true);
    -- The result is sent before the commit. A node that does not read it must not keep the locks.
    ignored := set_config('tcp_user_timeout', '5s', true);

    IF cardinality(c_ends) > 0 THEN
        FOR chunk IN
            SELECT k, first_id, directory,
                   CASE WHEN c_wanted[k] AND published_ms = c_latest[k] AND length(body) <= 32768 THEN body END AS wanted_body,
                   published_ms BETWEEN c_earliest[k] AND c_latest[k] AND (c_contents[k] = '' OR c_contents[k] = directory || coalesce(
                       (SELECT bitmap FROM landline.verdict(ids[c_entries[k]], c_ends[k], 0, first_id, messages)), ''))
                       AS matches
            -- OFFSET keeps this a lookup for each chunk.
            FROM generate_subscripts(c_ends, 1) k LEFT JOIN LATERAL (
                SELECT first_id, published_ms, messages, directory, body FROM landline.chunks
                WHERE topic = c_topics[k] AND end_pos = c_ends[k] OFFSET 0) c ON true
        LOOP
            IF chunk.wanted_body IS NOT NULL THEN
                fetched := array_append(fetched, chunk.k::bigint);
                fetched_ids := array_append(fetched_ids, chunk.first_id);
                fetched_directories := array_append(fetched_directories, chunk.directory);
                fetched_bodies := array_append(fetched_bodies, chunk.wanted_body);
            END IF;
            CONTINUE WHEN chunk.matches;
            -- A chunk that has been trimmed counts as present.
            CONTINUE WHEN chunk.matches IS NULL AND (SELECT c_ends[chunk.k] <= pos FROM landline.floors WHERE topic = c_topics[chunk.k]);
            refuted := array_append(refuted, c_entries[chunk.k]);
        END LOOP;
    END IF;

    FOR n IN 1 .. cardinality(ids) LOOP
        CONTINUE WHEN n = ANY (refuted);
        IF pg_try_advisory_xact_lock(landline.lock_key('queue', ids[n])) THEN locked := locked || n; END IF;
    END LOOP;

    -- Unlike last_entry(), the scan has a lower bound. It would otherwise examine all of the queue's entries on the index page.
    WITH inserted AS (
        INSERT INTO landline.journal
        SELECT ids[i], j.version + 1, new_stamps[i], j.checkpoint_version, j.oldest_version, cursors[i], unacked[i], needed[i],
               done_messages[i], done_bytes[i], leased[i], used_ms[i], are_quiet[i], entries[i], NULL
        FROM unnest(locked) i, LATERAL (
            SELECT version, stamp, checkpoint_version, oldest_version FROM landline.journal
            WHERE queue = ids[i] AND version >= seen[i] ORDER BY version DESC LIMIT 1) j
        WHERE j.version = seen[i] AND j.stamp = seen_stamps[i]
        RETURNING queue)
    SELECT nullif(ARRAY(SELECT queue FROM inserted), '{}') INTO written;
END $$;

CREATE FUNCTION landline.poll(
    seen bigint, watched bigint[],
    OUT clock_ms bigint, OUT latest bigint, OUT kinds text[], OUT names bytea[], OUT stamps bigint[], OUT heads bigint[]
) LANGUAGE plpgsql AS $$
BEGIN
    RAISE 'unsupported version: a later release has migrated the schema; upgrade Landline';
END $$;

-- Topics that store at least `min_bytes`, beginning with a message from `before_ms` or earlier. A pass is due once an eighth of
-- that amount has been published or settled, which keeps its cost proportional to the traffic. Expiry and deleted snapshots are
-- found after `interval_ms`, plus 0.1 s per megabyte.
CREATE FUNCTION landline.compactable(min_bytes bigint, before_ms bigint, interval_ms bigint)
RETURNS TABLE (id bigint, progress bigint) LANGUAGE plpgsql STABLE AS $$
DECLARE t record;
BEGIN
    FOR t IN SELECT f.topic, f.pos, h.bytes, h.size - f.size - coalesce(c.freed, 0) AS stored, c.progress, c.finished_ms
             FROM landline.floors f CROSS JOIN landline.head(f.topic) h LEFT JOIN landline.compactions c USING (topic)
             WHERE h.pos > f.pos AND h.size - f.size - coalesce(c.freed, 0) >= min_bytes
    LOOP
        CONTINUE WHEN (SELECT published_ms FROM landline.chunk_at(t.topic, t.pos)) > before_ms;
        SELECT t.topic, t.bytes + coalesce(sum(j.settled_bytes), 0) INTO id, progress
        FROM landline.queues s, landline.last_entry(s.id) j WHERE s.topic = t.topic AND s.attached;
        CONTINUE WHEN abs(progress - t.progress) < t.stored / 8
                  AND abs(landline.now_ms() - t.finished_ms) < interval_ms + t.stored / 10000;
        RETURN NEXT;
    END LOOP;
END $$;

-- Returns the positions that a pass may compact, or no row if another pass is running. Topic retention is applied as of `at_ms`.
CREATE FUNCTION landline.begin_compaction(t bigint, new_ticket bigint, at_ms bigint)
RETURNS TABLE (low bigint, high bigint) LANGUAGE plpgsql AS $$
DECLARE s landline.topics;
BEGIN
    IF NOT landline.begin_cleanup() THEN RETURN; END IF;
    SELECT * INTO s FROM landline.topics WHERE id = t;
    IF NOT FOUND THEN RETURN; END IF;
    DELETE FROM landline.compaction_tickets WHERE abs(landline.now_ms() - renewed_ms) > 60000;
    INSERT INTO landline.compaction_tickets VALUES (t, new_ticket, landline.now_ms()) ON CONFLICT DO NOTHING;
    IF NOT FOUND THEN RETURN; END IF;
    INSERT INTO landline.compactions (topic) VALUES (t) ON CONFLICT DO NOTHING;
    SELECT f.pos, h.pos INTO low, high FROM landline.floors f, landline.head(t) h WHERE f.topic = t;
    IF s.retention_ms IS NOT NULL THEN
        high := landline.locate(t, s.retained_from, at_ms - s.retention_ms);
        -- A longer retention period must not reach a gap.
        UPDATE landline.topics SET retained_from = high WHERE id = t AND retained_from < high AND low < high;
    END IF;
    RETURN NEXT;
END $$;

-- `began_at` is the topic's progress if the pass is complete, and otherwise NULL.
CREATE FUNCTION landline.end_compaction(t bigint, own_ticket bigint, began_at bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM landline.begin_write(-1);
    UPDATE landline.compactions SET progress = began_at, finished_ms = landline.now_ms() WHERE topic = t AND began_at IS NOT NULL;
    DELETE FROM landline.compaction_tickets WHERE topic = t AND ticket = own_ticket;
END $$;

-- Consecutive chunks and gaps from the one before `pos` up to `high`, as many as one transaction may rewrite.
CREATE FUNCTION landline.survey(t bigint, pos bigint, high bigint)
RETURNS TABLE (end_pos bigint, end_bytes bigint, end_size bigint, size bigint, first_id bigint, published_ms bigint, directory bytea)
LANGUAGE plpgsql STABLE AS $$
DECLARE f landline.floors; n int; previous bigint; bytes bigint := 0; messages bigint := 0;
BEGIN
    SELECT * INTO f FROM landline.floors WHERE topic = t;
    pos := greatest(pos - 1, f.pos);
    previous := coalesce((SELECT c.end_size FROM landline.chunks c WHERE c.topic = t AND c.end_pos BETWEEN f.pos AND pos
                          ORDER BY c.end_pos DESC LIMIT 1), f.size);
    FOR end_pos, end_bytes, end_size, first_id, published_ms, directory, n IN
        SELECT c.end_pos, c.end_bytes, c.end_size, c.first_id, c.published_ms, c.directory, c.messages FROM landline.chunks c
        WHERE c.topic = t AND c.end_pos > pos AND c.end_pos <= high ORDER BY c.end_pos LIMIT 2000
    LOOP
        size := end_size - previous;
        previous := end_size;
        RETURN NEXT;
        CONTINUE WHEN first_id < 0;
        bytes := bytes + size;
        messages := messages + n;
        EXIT WHEN end_pos > pos + 1 AND (bytes >= 32 << 20 OR messages >= 100000);
    END LOOP;
END $$;

-- Replaces the rows between each of `starts` and `ends` with the p_ rows and the x_ exclusions. The body of a new chunk is a
-- slice of the chunk that ended at p_sources[i]. Returns false if the pass must end, and NULL if only this batch must be retried.
CREATE FUNCTION landline.compact(
    t bigint, own_ticket bigint, starts bigint[], ends bigint[], gain bigint,
    p_ends bigint[], p_bytes bigint[], p_sizes bigint[], p_ids bigint[], p_times bigint[], p_counts bigint[], p_freed bigint[],
    p_sources bigint[], p_offsets bigint[], p_lengths bigint[], p_directories bytea[],
    x_queues bigint[], x_ends bigint[], x_messages bigint[], x_bytes bigint[], x_bitmaps bytea[]
) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE bodies bytea[]; filtered bigint[]; new_rows landline.verdicts[];
BEGIN
    IF cardinality(starts) > 0 AND NOT landline.begin_cleanup() THEN RETURN NULL; END IF;
    UPDATE landline.compaction_tickets SET renewed_ms = landline.now_ms() WHERE topic = t AND ticket = own_ticket;
    IF NOT FOUND OR cardinality(starts) = 0 THEN RETURN FOUND; END IF;
    IF (SELECT pos <= starts[1] FROM landline.floors WHERE topic = t) IS NOT TRUE THEN RETURN NULL; END IF;

    bodies := ARRAY(SELECT CASE WHEN p_ids[i] < 0 THEN ''::bytea ELSE (
                               SELECT substring(body FROM p_offsets[i]::int + 1 FOR p_lengths[i]::int) FROM landline.chunks
                               WHERE topic = t AND end_pos = p_sources[i]) END
                    FROM generate_subscripts(p_ends, 1) i);
    filtered := ARRAY(SELECT id FROM landline.queues WHERE topic = t AND attached AND id = ANY (x_queues));
    new_rows := ARRAY(
        SELECT (x.queue, x.pos, x.messages, x.bytes, x.bitmap,
                (SELECT p_bytes[width_bucket(x.pos, p_ends)] FROM landline.last_exclusion(x.queue, x.pos) WHERE log_bytes IS NOT NULL)
               )::landline.verdicts
        FROM unnest(x_queues, x_ends, x_messages, x_bytes, x_bitmaps) x (queue, pos, messages, bytes, bitmap)
        WHERE x.queue = ANY (filtered));
    FOR i IN 1 .. cardinality(starts) LOOP
        DELETE FROM landline.chunks WHERE topic = t AND end_pos > starts[i] AND end_pos <= ends[i];
        DELETE FROM landline.gaps WHERE topic = t AND end_pos > starts[i] AND end_pos <= ends[i];
        DELETE FROM landline.verdicts WHERE queue = ANY (filtered) AND end_pos > starts[i] AND end_pos <= ends[i];
    END LOOP;
    INSERT INTO landline.chunks
    SELECT t, * FROM unnest(p_ends, p_bytes, p_sizes, p_ids, p_times, p_counts, p_directories, bodies);
    INSERT INTO landline.gaps
    SELECT t, p_ends[i], p_ends[i] - p_counts[i], p_freed[i] FROM generate_subscripts(p_ends, 1) i WHERE p_ids[i] < 0;
    -- A row is left out if the queue has accepted nothing since an earlier sparse row, new or stored.
    INSERT INTO landline.verdicts
    SELECT queue, end_pos, end_messages, end_bytes, bitmap, log_bytes
    FROM (SELECT *, lag(CASE WHEN log_bytes IS NOT NULL THEN end_pos - end_messages END)
                    OVER (PARTITION BY queue ORDER BY end_pos) AS accepted_before FROM unnest(new_rows)) r
    WHERE CASE WHEN log_bytes IS NULL THEN true WHEN accepted_before = end_pos - end_messages THEN false ELSE NOT EXISTS (
        SELECT FROM landline.verdict(r.queue, r.end_pos, 0, -1, 0) x WHERE x.is_sparse AND x.end_messages = r.end_messages) END;
    UPDATE landline.compactions SET freed = freed + gain WHERE topic = t;
    INSERT INTO landline.trimmed VALUES (gain);
    RETURN true;
END $$;

-- Deletes about `budget` keys that expired before a time. Returns whether more remain.
CREATE FUNCTION landline.expire_keys(at_ms bigint, budget bigint) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE b record;
BEGIN
    IF NOT pg_try_advisory_xact_lock(landline.lock_key('keys', 0)) THEN RETURN false; END IF;
    PERFORM landline.begin_write(-1);
    FOR b IN SELECT * FROM landline.key_batches WHERE expires_ms <= at_ms ORDER BY expires_ms LOOP
        DELETE FROM landline.publish_keys WHERE high = ANY (b.highs) AND topic = b.topic
            AND ordinal > b.end_ordinal - cardinality(b.highs) AND ordinal <= b.end_ordinal;
        DELETE FROM landline.key_batches WHERE topic = b.topic AND end_ordinal = b.end_ordinal;
        budget := budget - 5 - cardinality(b.highs);
        EXIT WHEN budget <= 0;
    END LOOP;
    RETURN budget <= 0;
END $$;

-- An estimate of the keys' space, like journal_bytes().
CREATE FUNCTION landline.key_bytes() RETURNS bigint LANGUAGE sql AS $$
    SELECT sum((pg_stat_get_live_tuples(name) + pg_stat_get_dead_tuples(name)) * 140)::bigint
    FROM unnest(ARRAY['landline.publish_keys', 'landline.key_batches']::regclass[]) name
$$;

-- Sets the lock timeout for the rest of the transaction. begin_write() keeps it.
CREATE FUNCTION landline.limit_lock_waits(timeout text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM set_config('landline_broker.lock_timeout', timeout, true), set_config('lock_timeout', timeout, true);
END $$;

-- Makes the commit wait until the standbys have every record that the caller has read. Locking a row writes WAL, and this kind of
-- lock delays nobody.
CREATE FUNCTION landline.confirm_records(durability int) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM landline.limit_lock_waits('2s');
    PERFORM landline.begin_write(durability);
    PERFORM FROM landline.changes ORDER BY version DESC LIMIT 1 FOR KEY SHARE;
END $$;

-- The first position that a topic's snapshots or its own retention need; NULL if it has neither.
CREATE FUNCTION landline.first_retained(t bigint, at_ms bigint) RETURNS bigint LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN least(
        (SELECT min(needed_pos) FROM landline.snapshots WHERE topic = t),
        (SELECT landline.locate(t, retained_from, at_ms - retention_ms) FROM landline.topics
         WHERE id = t AND retention_ms IS NOT NULL));
END $$;

-- The topics that store at least `min_bytes` and whose first chunk nothing needs, and the deleted topics that nothing refers to.
-- It takes no lock, and leaves a topic at the first queue that needs the chunk.
CREATE FUNCTION landline.trimmable(at_ms bigint, min_bytes bigint) RETURNS bigint[] LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN ARRAY(
        SELECT t.id FROM landline.topics t JOIN landline.floors f ON f.topic = t.id
        LEFT JOIN landline.chunk_at(t.id, f.pos) c ON true
        WHERE CASE
            WHEN c.end_pos IS NULL THEN t.deleted AND NOT EXISTS (SELECT FROM landline.queues WHERE topic = t.id)
                                                  AND NOT EXISTS (SELECT FROM landline.snapshots WHERE topic = t.id)
            WHEN min_bytes > 0 AND NOT t.deleted AND (SELECT size FROM landline.head(t.id)) - f.size < min_bytes THEN false
            WHEN t.retention_ms IS NOT NULL AND landline.first_retained(t.id, at_ms) < c.end_pos THEN false
            WHEN EXISTS (SELECT FROM landline.snapshots WHERE topic = t.id AND needed_pos < c.end_pos) THEN false
            ELSE NOT EXISTS (
                SELECT FROM landline.queues s
                WHERE s.topic = t.id AND s.attached AND c.published_ms >= at_ms - s.retention_ms
                  AND CASE WHEN (SELECT needed_pos FROM landline.last_entry(s.id)) < c.end_pos
                           THEN landline.skip_excluded(t.id, s.id, f.pos, c.end_pos) < c.end_pos END)
        END);
END $$;

-- Deletes about `budget` bytes at most of what a topic no longer needs, or the rest of a deleted topic. Returns the bytes.
CREATE FUNCTION landline.trim_unneeded(t bigint, at_ms bigint, budget bigint) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE low bigint; target bigint; q record;
BEGIN
    -- The row lock excludes trim(), which does not take the cleanup lock.
    SELECT pos INTO low FROM landline.floors WHERE topic = t FOR UPDATE;
    SELECT least(pos, landline.first_retained(t, at_ms)) INTO target FROM landline.head(t);
    FOR q IN SELECT s.id, s.retention_ms, j.needed_pos FROM landline.queues s, landline.last_entry(s.id) j
             WHERE s.topic = t AND s.attached AND j.needed_pos < target
    LOOP
        CONTINUE WHEN q.needed_pos >= target;
        target := least(target, landline.skip_excluded(t, q.id, landline.locate(t, q.needed_pos, at_ms - q.retention_ms), target));
    END LOOP;
    IF target > low THEN RETURN landline.trim_topic(t, target, budget); END IF;

    DELETE FROM landline.topics WHERE id = t AND deleted AND NOT EXISTS (SELECT FROM landline.queues WHERE topic = t)
                                                         AND NOT EXISTS (SELECT FROM landline.snapshots WHERE topic = t);
    IF FOUND THEN DELETE FROM landline.chunks WHERE topic = t AND end_pos >= low; END IF;
    RETURN 0;
END $$;

-- Takes the trim lock, or raises lock_not_available. Seeks and catalog writes queue behind a waiter, so it waits in short spells.
-- The last is longer, because overlapping seeks would otherwise keep it out.
CREATE FUNCTION landline.take_trim_lock() RETURNS void LANGUAGE plpgsql SET lock_timeout = '30ms' AS $$
BEGIN
    FOR attempt IN 1 .. 8 LOOP
        BEGIN
            PERFORM pg_advisory_xact_lock(landline.lock_key('trim', 0));
            RETURN;
        EXCEPTION WHEN lock_not_available THEN
            CONTINUE;
        END;
    END LOOP;
    PERFORM set_config('lock_timeout', '250ms', true);
    PERFORM pg_advisory_xact_lock(landline.lock_key('trim', 0));
END $$;

-- Trims some topics. Returns whether `budget` was used up, or NULL if a lock was busy and nothing was done.
-- No seek sees the deletions before they commit, so the trim lock is taken after them. If a topic needs more by then, they are
-- rolled back and repeated without it. That topic, like one with locked rows, is left for a later round.
CREATE FUNCTION landline.trim_topics(ids bigint[], at_ms bigint, budget bigint) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE t bigint; q bigint; freed bigint; done bigint[]; valid bigint[]; horizon int; removed int; rows_left int := 50000;
BEGIN
    PERFORM landline.limit_lock_waits('250ms');
    PERFORM landline.begin_write(-1), pg_advisory_xact_lock(landline.lock_key('cleanup', 0));
    FOR q IN SELECT id FROM landline.retired_queues LIMIT 1000 LOOP
        DELETE FROM landline.verdicts
        WHERE ctid = ANY (ARRAY(SELECT ctid FROM landline.verdicts WHERE queue = q LIMIT rows_left));
        GET DIAGNOSTICS removed = ROW_COUNT;
        rows_left := rows_left - removed;
        EXIT WHEN rows_left = 0;
        DELETE FROM landline.retired_queues WHERE id = q;
    END LOOP;
    horizon := landline.horizon_age();
    DELETE FROM landline.trimmed WHERE age(xmin) > horizon;
    DELETE FROM landline.rewinds;

    LOOP
        freed := 0;
        done := '{}';
        BEGIN
            FOREACH t IN ARRAY ids LOOP
                BEGIN
                    freed := freed + landline.trim_unneeded(t, at_ms, budget - freed);
                    done := done || t;
                EXCEPTION WHEN lock_not_available THEN
                    -- The rows of many more topics may be locked.
                    PERFORM landline.limit_lock_waits('1ms');
                END;
                EXIT WHEN freed >= budget;
            END LOOP;
            EXIT WHEN done = '{}';

            PERFORM landline.take_trim_lock();
            valid := ARRAY(SELECT id FROM unnest(done) d (id) WHERE id NOT IN (SELECT topic FROM landline.rewinds) AND NOT EXISTS (
                SELECT FROM landline.snapshots s JOIN landline.floors f USING (topic) WHERE topic = d.id AND s.needed_pos < f.pos));
            EXIT WHEN valid = done;
            RAISE SQLSTATE 'LL000';
        EXCEPTION WHEN SQLSTATE 'LL000' THEN
            ids := valid;
        END;
    END LOOP;
    IF freed > 0 THEN INSERT INTO landline.trimmed VALUES (freed); END IF;
    RETURN freed >= budget;
EXCEPTION WHEN lock_not_available THEN
    RETURN NULL;
END $$;

-- Where a scan must begin because such a transaction has ended; NULL if none has. It is valid only within the calling statement.
CREATE FUNCTION landline.first_late_row() RETURNS bigint LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN (SELECT min(id) FROM landline.outbox_writers WHERE xid NOT IN (SELECT pg_snapshot_xip(pg_current_snapshot())));
END $$;

-- The bitmap that rejects `n` messages. It is PL/pgSQL, so that a statement which does not reach it does not pay for preparing it.
CREATE FUNCTION landline.full_bitmap(n int) RETURNS bytea LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
    RETURN set_byte(decode(repeat('ff', (n + 7) / 8), 'hex'), (n - 1) / 8, 255 >> (-n & 7));
END $$;

-- What a queue rejected of a chunk, and up to the end of it. The arguments after `q` are columns of the chunk. Returns no row if
-- the queue has rejected nothing so far.
CREATE FUNCTION landline.verdict(q bigint, pos bigint, bytes bigint, first_id bigint, n int)
RETURNS TABLE (end_messages bigint, end_bytes bigint, bitmap bytea, is_sparse boolean) LANGUAGE sql STABLE AS $$
    SELECT x.end_messages + CASE WHEN x.log_bytes IS NULL THEN 0 ELSE pos - x.end_pos END,
           x.end_bytes + coalesce(bytes - x.log_bytes, 0),
           CASE WHEN x.end_pos = pos THEN x.bitmap WHEN x.log_bytes IS NOT NULL AND first_id >= 0 THEN landline.full_bitmap(n) END,
           x.log_bytes IS NOT NULL
    FROM landline.last_exclusion(q, pos) x
$$;

-- The queue's row for a new chunk with `n` messages of `size` bytes that ends at `pos` and `bytes`, unless it needs none.
CREATE FUNCTION landline.new_verdict(
    q bigint, pos bigint, bytes bigint, n bigint, size bigint, rejected bytea, rejected_bytes bigint, becomes_sparse boolean
) RETURNS SETOF landline.verdicts LANGUAGE sql STABLE AS $$
    SELECT q, pos, coalesce(x.end_messages, 0) + bit_count(rejected), coalesce(x.end_bytes, 0) + rejected_bytes, rejected,
           CASE WHEN x.is_sparse OR becomes_sparse THEN bytes END
    FROM (SELECT) one LEFT JOIN landline.verdict(q, pos - n, bytes - size, -1, 0) x ON true
    WHERE x.is_sparse IS NOT TRUE OR bit_count(rejected) < n
$$;

-- The first chunk after `pos` for which a queue has a row.
CREATE FUNCTION landline.next_match(t bigint, q bigint, pos bigint) RETURNS SETOF landline.chunks LANGUAGE sql STABLE AS $$
    SELECT * FROM landline.chunks
    WHERE topic = t AND end_pos = (SELECT x.end_pos FROM landline.verdicts x WHERE queue = q AND x.end_pos > pos ORDER BY 1 LIMIT 1)
$$;

-- For each queue that is sparse, the position after which the log has nothing for it.
CREATE FUNCTION landline.last_matches(watched bigint[]) RETURNS bigint[] LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN ARRAY(SELECT (SELECT end_pos FROM landline.last_exclusion(q, 1::bigint << 62) WHERE log_bytes IS NOT NULL)
                 FROM unnest(watched) q);
END $$;

-- Appends chunks. The lock is held until the commit is visible, so positions are in commit order.
-- The x_ arrays describe exclusions; x_ends counts from the first new message.
-- A queue that they do not list accepts the chunk, unless it is in `filtered`. An empty `filtered` stands for the one that an
-- earlier call passed with this route.
CREATE FUNCTION landline.append(
    durability int, t bigint, route bigint, clock_ms bigint,
    counts bigint[], bytes bigint[], sizes bigint[], directories bytea[], bodies bytea[],
    x_queues bigint[], x_ends bigint[], x_bytes bigint[], x_bitmaps bytea[], filtered bigint[] DEFAULT NULL,
    OUT outcome text, OUT first_pos bigint, OUT first_id bigint, OUT at_ms bigint
) LANGUAGE plpgsql AS $$
DECLARE h record; total bigint := 0; unlisted bigint[]; has_verdicts boolean;
BEGIN
    PERFORM landline.begin_write(durability), pg_advisory_xact_lock(landline.lock_key('topic', t));
    -- A separate statement, so that its snapshot is taken after the lock.
    SELECT head.*, route_version, (SELECT s.route_version FROM landline.sparse_topics s WHERE s.topic = t) AS sparse_route
    INTO h FROM landline.topics, landline.head(t) WHERE id = t AND NOT deleted;
    outcome := CASE WHEN NOT FOUND THEN 'gone'
                    WHEN h.route_version <> route OR filtered = '{}' AND h.sparse_route IS DISTINCT FROM route THEN 'stale'
                    ELSE 'ok' END;
    IF outcome <> 'ok' THEN RETURN; END IF;

    -- The queues that may need a row even if the x_ arrays do not list them.
    IF filtered IS NULL AND h.sparse_route IS NOT NULL THEN
        unlisted := ARRAY(SELECT id FROM landline.queues, landline.last_exclusion(id, h.pos) x
                          WHERE topic = t AND attached AND x.log_bytes IS NOT NULL);
        IF unlisted = '{}' THEN DELETE FROM landline.sparse_topics WHERE topic = t; END IF;
    ELSIF filtered IS NOT NULL AND h.sparse_route IS DISTINCT FROM route AND cardinality(counts) > 0 THEN
        unlisted := ARRAY(SELECT q FROM unnest(filtered) q WHERE (SELECT log_bytes FROM landline.last_exclusion(q, h.pos)) IS NULL);
        INSERT INTO landline.sparse_topics VALUES (t, route) ON CONFLICT (topic) DO UPDATE SET route_version = route;
    END IF;
    has_verdicts := cardinality(x_queues) > 0 OR unlisted IS NOT NULL;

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
        CONTINUE WHEN NOT has_verdicts;

        INSERT INTO landline.verdicts
        SELECT v.*
        FROM (SELECT * FROM unnest(x_queues, x_ends, x_bytes, x_bitmaps) x (q, pos, size, bitmap) WHERE pos = h.pos - first_pos) x
        FULL JOIN unnest(unlisted) u (q) USING (q),
        landline.new_verdict(q, h.pos, h.bytes, counts[i], bytes[i],
            coalesce(x.bitmap, CASE WHEN filtered IS NULL THEN '' ELSE landline.full_bitmap(counts[i]::int) END),
            coalesce(x.size, CASE WHEN filtered IS NULL THEN 0 ELSE bytes[i] END), u.q IS NOT NULL) v;
    END LOOP;
END $$;

-- The same as append(), and records the key of each message at `indexes`. If the topic has some of the keys, nothing is appended,
-- the outcome is 'duplicates', and the result has those messages' indexes and the IDs of their first copies.
-- `filtered` is passed on to append().
CREATE FUNCTION landline.append_once(
    durability int, t bigint, route bigint, clock_ms bigint,
    counts bigint[], bytes bigint[], sizes bigint[], directories bytea[], bodies bytea[],
    x_queues bigint[], x_ends bigint[], x_bytes bigint[], x_bitmaps bytea[],
    indexes bigint[], highs bigint[], lows bigint[], window_ms bigint, max_keys bigint, filtered bigint[] DEFAULT NULL,
    OUT outcome text, OUT first_pos bigint, OUT first_id bigint, OUT at_ms bigint,
    OUT duplicates bigint[], OUT original_ids bigint[], OUT forgotten bigint
) LANGUAGE plpgsql AS $$
DECLARE total bigint; n bigint := cardinality(highs); present tid; b record;
BEGIN
    PERFORM landline.begin_write(durability), pg_advisory_xact_lock(landline.lock_key('topic', t));
    at_ms := coalesce(clock_ms, landline.now_ms());
    forgotten := 0;
    total := coalesce((SELECT end_ordinal FROM landline.key_batches WHERE topic = t ORDER BY end_ordinal DESC LIMIT 1), 0);
    -- One scan of the index rules out duplicates more cheaply than a lookup per key.
    IF EXISTS (SELECT FROM landline.publish_keys WHERE high = ANY (highs) AND topic = t AND expires_ms > at_ms)
       AND EXISTS (SELECT FROM landline.topics WHERE id = t AND route_version = route AND NOT deleted) THEN
        SELECT array_agg(indexes[i]), array_agg(k.message_id), max(k.ctid) INTO duplicates, original_ids, present
        FROM generate_subscripts(highs, 1) i, LATERAL (
            SELECT ctid, message_id FROM landline.publish_keys
            WHERE high = highs[i] AND topic = t AND ordinal > total - max_keys AND low = lows[i] AND expires_ms > at_ms LIMIT 1) k;
        IF duplicates IS NOT NULL THEN
            -- A write makes the commit wait until the standbys have the first copies.
            UPDATE landline.publish_keys SET low = low WHERE ctid = present;
            outcome := 'duplicates';
            RETURN;
        END IF;
    END IF;

    SELECT * INTO outcome, first_pos, first_id, at_ms FROM landline.append(
        durability, t, route, clock_ms, counts, bytes, sizes, directories, bodies, x_queues, x_ends, x_bytes, x_bitmaps, filtered);
    IF outcome <> 'ok' THEN RETURN; END IF;
    INSERT INTO landline.publish_keys
    SELECT highs[i], lows[i], t, total + i, first_id + indexes[i], at_ms + window_ms FROM generate_subscripts(highs, 1) i;
    INSERT INTO landline.key_batches VALUES (t, total + n, at_ms + window_ms, highs);
    IF total + n <= max_keys THEN RETURN; END IF;
    FOR b IN SELECT end_ordinal, end_ordinal - cardinality(k.highs) AS start, expires_ms FROM landline.key_batches k
             WHERE topic = t AND end_ordinal > total - max_keys ORDER BY end_ordinal
    LOOP
        EXIT WHEN b.start >= total + n - max_keys;
        CONTINUE WHEN b.expires_ms <= at_ms;
        forgotten := forgotten + least(b.end_ordinal, total + n - max_keys) - greatest(b.start, total - max_keys);
        UPDATE landline.key_batches SET expires_ms = 0
        WHERE topic = t AND end_ordinal = b.end_ordinal AND end_ordinal <= total + n - max_keys;
    END LOOP;
END $$;

-- Appends one chunk to each of some distinct topics. The x_ arrays describe exclusions.
-- `are_sparse` corresponds to an empty `filtered` in append(). A chunk that needs rows for unlisted queues is left to append().
CREATE FUNCTION landline.append_chunks(
    durability int, clock_ms bigint,
    ids bigint[], routes bigint[], counts bigint[], lengths bigint[], sizes bigint[], directories bytea[], bodies bytea[],
    x_topics bigint[], x_queues bigint[], x_bytes bigint[], x_bitmaps bytea[], are_sparse boolean[] DEFAULT NULL,
    OUT appended bigint[], OUT ends bigint[], OUT first_ids bigint[], OUT times bigint[]
) LANGUAGE plpgsql AS $$
DECLARE locked int[] := '{}'; offsets bigint[]; total bigint := 0; base bigint; log_ends bigint[]; ignored text;
BEGIN
    PERFORM landline.begin_write(durability);
    ignored := set_config('lock_timeout', '100ms', true);
    FOR n IN 1 .. cardinality(ids) LOOP
        IF pg_try_advisory_xact_lock(landline.lock_key('topic', ids[n])) THEN locked := locked || n; END IF;
        offsets[n] := total;
        total := total + counts[n];
    END LOOP;
    clock_ms := coalesce(clock_ms, landline.now_ms());
    base := landline.reserve_ids(total, clock_ms);
    WITH inserted AS (
        INSERT INTO landline.chunks
        SELECT ids[i], h.pos + counts[i], h.bytes + lengths[i], h.size + sizes[i], base + offsets[i],
               greatest(h.published_ms, clock_ms), counts[i], directories[i], bodies[i]
        FROM unnest(locked) i, landline.head(ids[i]) h
        WHERE (SELECT route_version = routes[i] AND NOT deleted FROM landline.topics WHERE id = ids[i])
          AND (SELECT route_version FROM landline.sparse_topics WHERE topic = ids[i])
              IS NOT DISTINCT FROM CASE WHEN are_sparse[i] THEN routes[i] END
        RETURNING topic, end_pos, first_id, published_ms, end_bytes)
    SELECT array_agg(topic), array_agg(end_pos), array_agg(first_id), array_agg(published_ms), array_agg(end_bytes)
    INTO appended, ends, first_ids, times, log_ends FROM inserted;
    IF cardinality(x_queues) > 0 THEN
        INSERT INTO landline.verdicts
        SELECT v.* FROM unnest(x_topics, x_queues, x_bytes, x_bitmaps) x (t, q, size, bitmap),
            array_position(ids, x.t) i, array_position(appended, x.t) n,
            landline.new_verdict(x.q, ends[n], log_ends[n], counts[i], lengths[i], x.bitmap, x.size, false) v
        WHERE n IS NOT NULL;
    END IF;
END $$;

-- Waits about a second at most for the holds on the route of a queue's topic. That is `t` if the queue does not exist yet.
CREATE FUNCTION landline.wait_for_holds(q bigint, t bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    FOR i IN 1 .. 500 LOOP
        EXIT WHEN NOT EXISTS (SELECT FROM landline.route_holds WHERE until_ms > landline.now_ms()
                              AND topic = coalesce(t, (SELECT topic FROM landline.queues WHERE id = q)));
        PERFORM pg_sleep(0.002);
    END LOOP;
END $$;
