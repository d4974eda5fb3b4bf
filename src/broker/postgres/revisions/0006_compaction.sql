-- Compaction replaces messages that nothing needs, and that trimming cannot reach, with gaps. Positions do not change.
--
-- A gap is a row of `chunks` with first_id -1, no body, and the running totals and publish time of its last message. A queue that
-- had exclusions within it keeps the last of them, with an empty bitmap. Gaps are only written after migration 3.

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
DECLARE bodies bytea[]; filtered bigint[];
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
    FOR i IN 1 .. cardinality(starts) LOOP
        DELETE FROM landline.chunks WHERE topic = t AND end_pos > starts[i] AND end_pos <= ends[i];
        DELETE FROM landline.gaps WHERE topic = t AND end_pos > starts[i] AND end_pos <= ends[i];
        DELETE FROM landline.exclusions WHERE queue = ANY (filtered) AND end_pos > starts[i] AND end_pos <= ends[i];
    END LOOP;
    INSERT INTO landline.chunks
    SELECT t, * FROM unnest(p_ends, p_bytes, p_sizes, p_ids, p_times, p_counts, p_directories, bodies);
    INSERT INTO landline.gaps
    SELECT t, p_ends[i], p_ends[i] - p_counts[i], p_freed[i] FROM generate_subscripts(p_ends, 1) i WHERE p_ids[i] < 0;
    INSERT INTO landline.exclusions
    SELECT * FROM unnest(x_queues, x_ends, x_messages, x_bytes, x_bitmaps) x (queue) WHERE x.queue = ANY (filtered);
    UPDATE landline.compactions SET freed = freed + gain WHERE topic = t;
    INSERT INTO landline.trimmed VALUES (gain);
    RETURN true;
END $$;

------------------------------------------------------------------- functions of migration 1, which now take gaps into account

CREATE OR REPLACE FUNCTION landline.scan(t bigint, q bigint, pos bigint, wanted bigint)
RETURNS TABLE (end_pos bigint, published_ms bigint, directory bytea, excluded bytea) LANGUAGE plpgsql STABLE AS $$
DECLARE n int;
BEGIN
    FOR end_pos, published_ms, directory, n, excluded IN
        SELECT c.end_pos, c.published_ms, c.directory, CASE WHEN c.first_id < 0 THEN 0 ELSE c.messages END,
               (SELECT x.bitmap FROM landline.exclusions x WHERE x.queue = q AND x.end_pos = c.end_pos)
        FROM landline.chunks c WHERE c.topic = t AND c.end_pos > pos ORDER BY c.end_pos LIMIT 2000
    LOOP
        RETURN NEXT;
        wanted := wanted - n + coalesce(bit_count(excluded), 0);
        EXIT WHEN wanted <= 0;
    END LOOP;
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
    FOR q IN SELECT id FROM landline.queues WHERE topic = t LOOP
        -- The last one carries the running totals.
        DELETE FROM landline.exclusions WHERE queue = q
            AND end_pos >= coalesce((SELECT x.end_pos FROM landline.last_exclusion(q, f.pos) x), 0)
            AND end_pos < (SELECT x.end_pos FROM landline.last_exclusion(q, new_pos) x);
    END LOOP;
    UPDATE landline.floors SET pos = new_pos, size = new_size WHERE topic = t;
    IF in_gaps <> 0 THEN UPDATE landline.compactions SET freed = freed - in_gaps WHERE topic = t; END IF;
    RETURN new_size - f.size - in_gaps;
END $$;

CREATE OR REPLACE FUNCTION landline.usage(OUT stored_bytes bigint, OUT pinned_bytes bigint, OUT horizon_age bigint)
LANGUAGE plpgsql AS $$
BEGIN
    horizon_age := landline.horizon_age();
    SELECT coalesce(sum(h.size - f.size), 0) - (SELECT coalesce(sum(freed), 0) FROM landline.compactions)
    INTO stored_bytes FROM landline.floors f, landline.head(f.topic) h;
    SELECT coalesce(sum(size), 0) INTO pinned_bytes FROM landline.trimmed WHERE horizon_age > 0 AND age(xmin) <= horizon_age;
END $$;

DO $$
DECLARE f text;
BEGIN
    FOREACH f IN ARRAY '{compactable,begin_compaction,end_compaction,survey,compact,scan,usage}'::text[] LOOP
        EXECUTE format('ALTER FUNCTION landline.%I SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off '
                       'SET jit = off SET plan_cache_mode = force_generic_plan SET lock_timeout = ''2s''', f);
    END LOOP;
END $$;

REVOKE ALL ON FUNCTION landline.compactable, landline.begin_compaction, landline.end_compaction, landline.survey,
    landline.compact FROM PUBLIC;
