-- Reads consecutive chunks with one index scan. A released revision never changes.

-- One scan serves a run of consecutive positions, because a backlog that was published one message at a time has a chunk for each.
CREATE OR REPLACE FUNCTION landline.bodies(t bigint, positions bigint[], max_bytes bigint)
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
