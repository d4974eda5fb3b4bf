-- Trimming past idle filtered subscriptions, the size of the journal, and lock timeouts for the functions that read.

-- The first position from `low` on whose chunk has a message that passed the queue's filter; `high` if there is none before it.
-- The queue's running total is constant across the chunks that its filter rejected whole, so they can be bisected.
-- A gap that compaction has left counts as rejected.
CREATE FUNCTION landline.skip_excluded(t bigint, q bigint, low bigint, high bigint) RETURNS bigint LANGUAGE plpgsql STABLE AS $$
DECLARE probe bigint := low; c record; first_total bigint;
BEGIN
    WHILE low < high LOOP
        SELECT k.end_pos - k.messages AS start_pos, k.end_pos, k.end_pos - coalesce(x.end_messages, 0) AS total,
               k.first_id < 0 OR x.end_pos = k.end_pos AND bit_count(x.bitmap) = k.messages AS rejected
        INTO STRICT c FROM landline.chunk_at(t, probe) k LEFT JOIN landline.last_exclusion(q, k.end_pos) x ON true;
        first_total := coalesce(first_total, c.total);
        IF c.rejected AND c.total = first_total THEN low := c.end_pos; ELSE high := least(probe, c.start_pos); END IF;
        probe := (low + high) / 2;
    END LOOP;
    RETURN low;
END $$;

-- Takes the trim lock and sets up an asynchronous commit. Returns false if the lock is busy. Catalog writes share
-- it, so merely trying it would seldom succeed while they go on.
CREATE FUNCTION landline.begin_cleanup() RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    PERFORM set_config('lock_timeout', '250ms', true);
    PERFORM pg_advisory_xact_lock(landline.lock_key('trim', 0));
    PERFORM landline.begin_write(-1);
    RETURN true;
EXCEPTION WHEN lock_not_available THEN
    RETURN false;
END $$;

-- Replaces trim(), which earlier releases call. A queue's cursor may be left below the floor, as it is when messages expire;
-- the next read moves it. Topics that store less than `min_bytes` are left out.
CREATE FUNCTION landline.trim_logs(at_ms bigint, budget bigint, min_bytes bigint DEFAULT 0) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE t record; q bigint; target bigint; freed bigint := 0; horizon int;
BEGIN
    IF NOT landline.begin_cleanup() THEN RETURN false; END IF;
    FOR t IN SELECT s.*, h.pos AS head, f.pos AS floor
             FROM landline.topics s JOIN landline.floors f ON f.topic = s.id, landline.head(s.id) h
             WHERE h.pos > f.pos AND h.size - f.size >= min_bytes OR s.deleted
    LOOP
        SELECT least(t.head,
            (SELECT min(landline.skip_excluded(t.id, s.id, landline.locate(t.id, j.needed_pos, at_ms - s.retention_ms), t.head))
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

DO $$
DECLARE f text;
BEGIN
    FOREACH f IN ARRAY '{skip_excluded,trim_logs}'::text[] LOOP
        EXECUTE format('ALTER FUNCTION landline.%I SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off '
                       'SET jit = off SET plan_cache_mode = force_generic_plan', f);
    END LOOP;
    -- A statement that its node has abandoned would keep a server process waiting for as long as a table is locked.
    FOREACH f IN ARRAY '{locate,scan,totals,bodies,read_queue,poll,usage,quiet_queues}'::text[] LOOP
        EXECUTE format('ALTER FUNCTION landline.%I SET lock_timeout = ''2s''', f);
    END LOOP;
END $$;

REVOKE ALL ON FUNCTION landline.skip_excluded, landline.begin_cleanup, landline.trim_logs, landline.journal_bytes FROM PUBLIC;
