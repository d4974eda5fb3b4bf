-- Keeps the costs of a large installation flat. A released revision never changes.
--
-- * Trimming takes its lock only to commit.
-- * The outbox floor passes open transactions.
-- * A row is stored for each subscription that receives a message, instead of one for each that rejects it. Earlier releases see
--   the rows that they expect in the view `exclusions` and in the results of the functions.

-- Deliveries would queue behind a request for the exclusive locks below. So none is made while a long transaction is in the way,
-- and the node tries again later. A transaction counts as long if it outlasts this loop; its start time may be hidden from this role.
DO $$
DECLARE holders text[]; holder_pid int; application text;
BEGIN
    FOR attempt IN 1 .. 10 LOOP
        SELECT array_agg(virtualtransaction), min(pid) INTO holders, holder_pid FROM pg_locks
        WHERE database = (SELECT oid FROM pg_database WHERE datname = current_database())
          AND relation IN ('landline.exclusions'::regclass, 'landline.queue_statistics'::regclass)
          AND pid IS DISTINCT FROM pg_backend_pid() AND (attempt = 1 OR virtualtransaction = ANY (holders))
          -- Autovacuum gives way when it is asked.
          AND mode <> 'ShareUpdateExclusiveLock';
        IF holders IS NULL THEN RETURN; END IF;
        PERFORM pg_sleep(0.025);
    END LOOP;

    SELECT nullif(application_name, '') INTO application FROM pg_stat_activity WHERE pid = holder_pid;
    RAISE lock_not_available USING MESSAGE = format('the schema update is waiting for %s%s to end',
        coalesce('the transaction of server process ' || holder_pid, 'a prepared transaction'), ' (' || application || ')');
END $$;

-- Topics that may need earlier messages than they did, because of a seek or a longer retention period.
CREATE TABLE landline.rewinds (topic bigint NOT NULL);
ALTER TABLE landline.rewinds REPLICA IDENTITY FULL;

CREATE OR REPLACE FUNCTION landline.write_queue(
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

CREATE OR REPLACE FUNCTION landline.open_queue(q bigint, t bigint, queue_name text, retention bigint)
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

CREATE OR REPLACE FUNCTION landline.open_topic(t bigint, topic_name text, retention bigint) RETURNS boolean LANGUAGE plpgsql AS $$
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

CREATE OR REPLACE FUNCTION landline.detach_queue(q bigint) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE t bigint;
BEGIN
    UPDATE landline.queues SET attached = false WHERE id = q RETURNING topic INTO t;
    IF NOT FOUND THEN RETURN false; END IF;
    PERFORM landline.reroute(t);
    -- A conflicting insert would wait for a trim that is waiting for the caller.
    INSERT INTO landline.retired_queues SELECT q WHERE NOT EXISTS (SELECT FROM landline.retired_queues WHERE id = q);
    RETURN true;
END $$;

-- It first takes the cleanup lock, which excludes trim_topics().
CREATE OR REPLACE FUNCTION landline.begin_cleanup() RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    PERFORM landline.limit_lock_waits('250ms');
    PERFORM pg_advisory_xact_lock(landline.lock_key('cleanup', 0));
    PERFORM pg_advisory_xact_lock(landline.lock_key('trim', 0));
    PERFORM landline.begin_write(-1);
    RETURN true;
EXCEPTION WHEN lock_not_available THEN
    RETURN false;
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

-- Only releases up to 0.4.0 call it.
CREATE OR REPLACE FUNCTION landline.trim_logs(at_ms bigint, budget bigint, min_bytes bigint DEFAULT 0)
RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    RETURN landline.trim_topics(landline.trimmable(at_ms, min_bytes), at_ms, budget) IS TRUE;
END $$;

-- The exceptions to `outbox_floor`: transactions that were still open when it rose. Each may commit rows from `id` on.
CREATE TABLE landline.outbox_writers (xid xid8 PRIMARY KEY, id bigint NOT NULL);

-- Where a scan must begin because such a transaction has ended; NULL if none has. It is valid only within the calling statement.
CREATE FUNCTION landline.first_late_row() RETURNS bigint LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN (SELECT min(id) FROM landline.outbox_writers WHERE xid NOT IN (SELECT pg_snapshot_xip(pg_current_snapshot())));
END $$;

CREATE OR REPLACE FUNCTION landline.read_outbox(max_rows bigint, max_bytes bigint, skipped text[])
RETURNS TABLE (id bigint, topic text, data bytea, attributes text, ordering_key text) LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off AS $$
BEGIN
    FOR id, topic, data, attributes, ordering_key IN
        SELECT o.id, o.topic, o.data, o.attributes::text, o.ordering_key FROM landline.outbox o
        WHERE o.id >= (SELECT least(f.id, landline.first_late_row()) FROM landline.outbox_floor f)
          AND o.topic <> ALL (skipped) ORDER BY o.id LIMIT max_rows
    LOOP
        RETURN NEXT;
        max_bytes := max_bytes - length(data) - octet_length(attributes) - octet_length(ordering_key);
        EXIT WHEN max_bytes <= 0;
    END LOOP;
END $$;

CREATE OR REPLACE FUNCTION landline.outbox_rows(max_rows bigint, max_bytes bigint, only_topic text, skipped text[])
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

CREATE OR REPLACE FUNCTION landline.raise_outbox_floor() RETURNS void LANGUAGE plpgsql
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

-- Deliveries wait behind the last of these locks. If a long transaction has begun since the check above, the node tries again later.
DO $$
BEGIN
    -- These delay no message. They wait for a trim, and long enough to cancel autovacuum.
    PERFORM set_config('lock_timeout', '3s', true);
    LOCK landline.exclusions, landline.topics IN SHARE UPDATE EXCLUSIVE MODE;
    PERFORM pg_advisory_xact_lock(landline.lock_key('trim', 0));

    -- Readers lock the view first. LOCK would lock all of its tables too.
    PERFORM set_config('lock_timeout', '250ms', true);
    ALTER VIEW landline.queue_statistics RESET (security_barrier);
    LOCK landline.exclusions;
EXCEPTION WHEN lock_not_available THEN
    RAISE lock_not_available USING MESSAGE = 'the schema update is waiting for pg_dump or another long transaction to end';
END $$;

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

-- For the backups, snapshots and compaction of releases up to 0.4.0. It calls no function, so a reader needs only SELECT.
CREATE VIEW landline.exclusions AS
SELECT queue, end_pos, end_messages, end_bytes, bitmap FROM landline.verdicts
UNION ALL
SELECT q.id, c.end_pos, x.end_messages + c.end_pos - x.end_pos, x.end_bytes + c.end_bytes - x.log_bytes,
       CASE WHEN c.first_id < 0 THEN ''::bytea ELSE
           set_byte(decode(repeat('ff', (c.messages + 7) / 8), 'hex'), (c.messages - 1) / 8, 255 >> (-c.messages & 7)) END
FROM landline.queues q JOIN landline.chunks c ON c.topic = q.topic
CROSS JOIN LATERAL (SELECT * FROM landline.verdicts WHERE queue = q.id AND end_pos <= c.end_pos ORDER BY end_pos DESC LIMIT 1) x
WHERE x.log_bytes IS NOT NULL AND x.end_pos < c.end_pos
  AND (SELECT log_bytes IS NOT NULL FROM landline.verdicts WHERE queue = q.id ORDER BY end_pos DESC LIMIT 1);

CREATE RULE restore AS ON INSERT TO landline.exclusions
DO INSTEAD INSERT INTO landline.verdicts VALUES (new.queue, new.end_pos, new.end_messages, new.end_bytes, new.bitmap);

CREATE OR REPLACE VIEW landline.queue_statistics AS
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

CREATE OR REPLACE FUNCTION landline.last_exclusion(q bigint, up_to bigint) RETURNS SETOF landline.verdicts LANGUAGE sql STABLE AS $$
    SELECT * FROM landline.verdicts WHERE queue = q AND end_pos <= up_to ORDER BY end_pos DESC LIMIT 1
$$;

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

DROP FUNCTION landline.append, landline.append_once, landline.append_chunks;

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

-- The chunks that a sparse queue rejected are left out, except the newest. Placeholders with one rejected message each stand
-- in for them where callers need that: a result without `pos` means that messages have expired, and a queue's cursor moves past
-- rejected chunks only once there are 16.
CREATE OR REPLACE FUNCTION landline.scan(t bigint, q bigint, pos bigint, wanted bigint)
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

CREATE OR REPLACE FUNCTION landline.totals(t bigint, q bigint, positions bigint[])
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

CREATE OR REPLACE FUNCTION landline.skip_excluded(t bigint, q bigint, low bigint, high bigint) RETURNS bigint LANGUAGE plpgsql STABLE AS $$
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

CREATE OR REPLACE FUNCTION landline.write_entries(
    durability int, clock_ms bigint,
    ids bigint[], seen bigint[], seen_stamps bigint[], new_stamps bigint[], cursors bigint[], unacked bigint[], needed bigint[],
    done_messages bigint[], done_bytes bigint[], leased bigint[], used_ms bigint[], are_quiet boolean[], entries bytea[],
    c_entries bigint[], c_topics bigint[], c_ends bigint[], c_earliest bigint[], c_latest bigint[], c_contents bytea[],
    c_wanted boolean[],
    OUT written bigint[], OUT fetched bigint[], OUT fetched_ids bigint[], OUT fetched_directories bytea[], OUT fetched_bodies bytea[]
) LANGUAGE plpgsql AS $$
DECLARE locked int[] := '{}'; refuted bigint[]; ignored text;
BEGIN
    IF abs(landline.now_ms() - clock_ms) > 1000 THEN RETURN; END IF;
    PERFORM landline.begin_write(durability);
    ignored := set_config('lock_timeout', '100ms', true);
    -- The result is sent before the commit. A node that does not read it must not keep the locks.
    ignored := set_config('tcp_user_timeout', '5s', true);
    IF cardinality(c_ends) > 0 THEN
        SELECT array_agg(c_entries[k]) FILTER (WHERE coalesce(c.matches, (
                   SELECT c_ends[k] <= pos FROM landline.floors WHERE topic = c_topics[k])) IS NOT TRUE),
               array_agg(k) FILTER (WHERE c.wanted), array_agg(c.first_id) FILTER (WHERE c.wanted),
               array_agg(c.directory) FILTER (WHERE c.wanted), array_agg(c.body) FILTER (WHERE c.wanted)
        INTO refuted, fetched, fetched_ids, fetched_directories, fetched_bodies
        FROM generate_subscripts(c_ends, 1) k LEFT JOIN LATERAL (
            SELECT first_id, directory, body, c_wanted[k] AND published_ms = c_latest[k] AND length(body) <= 32768 AS wanted,
                   published_ms BETWEEN c_earliest[k] AND c_latest[k] AND (c_contents[k] = '' OR c_contents[k] = directory || coalesce(
                       (SELECT bitmap FROM landline.verdict(ids[c_entries[k]], c_ends[k], 0, first_id, messages)), ''))
                       AS matches
            FROM landline.chunks WHERE topic = c_topics[k] AND end_pos = c_ends[k] LIMIT 1) c ON true;
    END IF;
    FOR n IN 1 .. cardinality(ids) LOOP
        CONTINUE WHEN n = ANY (refuted);
        IF pg_try_advisory_xact_lock(landline.lock_key('queue', ids[n])) THEN locked := locked || n; END IF;
    END LOOP;
    WITH inserted AS (
        INSERT INTO landline.journal
        SELECT ids[i], seen[i] + 1, new_stamps[i], j.checkpoint_version, j.oldest_version, cursors[i], unacked[i], needed[i],
               done_messages[i], done_bytes[i], leased[i], used_ms[i], are_quiet[i], entries[i], NULL
        FROM unnest(locked) i, landline.last_entry(ids[i]) j WHERE j.version = seen[i] AND j.stamp = seen_stamps[i]
        RETURNING queue)
    SELECT array_agg(queue) INTO written FROM inserted;
END $$;

CREATE OR REPLACE FUNCTION landline.compact(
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

CREATE OR REPLACE FUNCTION landline.trim_topic(t bigint, target bigint, budget bigint) RETURNS bigint LANGUAGE plpgsql AS $$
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

-- Waits about a second at most for the holds on the route of a queue's topic. That is `t` if the queue does not exist yet.
CREATE FUNCTION landline.wait_for_holds(q bigint, t bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    FOR i IN 1 .. 500 LOOP
        EXIT WHEN NOT EXISTS (SELECT FROM landline.route_holds WHERE until_ms > landline.now_ms()
                              AND topic = coalesce(t, (SELECT topic FROM landline.queues WHERE id = q)));
        PERFORM pg_sleep(0.002);
    END LOOP;
END $$;

DO $$
DECLARE f text; reader text;
BEGIN
    FOREACH f IN ARRAY '{append,append_once,append_chunks,write_entries,write_queue,skip_excluded,trim_topics}'::text[]
                       || '{scan,totals,compact,last_matches,trimmable}'::text[] LOOP
        EXECUTE format('ALTER FUNCTION landline.%I SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off '
                       'SET jit = off SET plan_cache_mode = force_generic_plan', f);
    END LOOP;
    FOREACH f IN ARRAY '{scan,totals,compact,last_matches,trimmable}'::text[] LOOP
        EXECUTE format('ALTER FUNCTION landline.%I SET lock_timeout = ''2s''', f);
    END LOOP;

    -- Release 0.2.0 calls trim(), which exists until migration 3.
    IF to_regproc('landline.trim') IS NOT NULL THEN
        EXECUTE replace(pg_get_functiondef(to_regproc('landline.trim')), 'landline.exclusions', 'landline.verdicts');
    END IF;

    FOR reader IN SELECT CASE WHEN grantee = 0 THEN 'PUBLIC' ELSE grantee::regrole::text END FROM pg_class c, aclexplode(relacl)
                  WHERE c.oid = 'landline.verdicts'::regclass AND privilege_type = 'SELECT'
    LOOP
        EXECUTE 'GRANT SELECT ON landline.exclusions TO ' || reader;
    END LOOP;
END $$;

REVOKE ALL ON FUNCTION landline.first_retained, landline.trimmable, landline.trim_unneeded, landline.take_trim_lock,
    landline.trim_topics, landline.first_late_row FROM PUBLIC;
REVOKE ALL ON FUNCTION landline.full_bitmap, landline.verdict, landline.new_verdict, landline.next_match, landline.last_matches,
    landline.wait_for_holds, landline.append, landline.append_once, landline.append_chunks FROM PUBLIC;
