-- Trimming that takes its lock only to commit, and an outbox floor that passes open transactions. A released revision never changes.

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
        DELETE FROM landline.exclusions
        WHERE ctid = ANY (ARRAY(SELECT ctid FROM landline.exclusions WHERE queue = q LIMIT rows_left));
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

DO $$
DECLARE f text;
BEGIN
    FOREACH f IN ARRAY '{write_queue,trimmable,trim_topics}'::text[] LOOP
        EXECUTE format('ALTER FUNCTION landline.%I SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off '
                       'SET jit = off SET plan_cache_mode = force_generic_plan', f);
    END LOOP;
    ALTER FUNCTION landline.trimmable SET lock_timeout = '2s';
END $$;

REVOKE ALL ON FUNCTION landline.first_retained, landline.trimmable, landline.trim_unneeded, landline.take_trim_lock,
    landline.trim_topics, landline.first_late_row FROM PUBLIC;
