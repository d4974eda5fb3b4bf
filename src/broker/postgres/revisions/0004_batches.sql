-- Writes for many topics and queues in one statement and one commit. These functions only try locks, so a busy topic or queue
-- delays no other. They report the items that they wrote; the node writes the others separately.

-- Appends one chunk to each of some distinct topics. The x_ arrays describe exclusions.
CREATE FUNCTION landline.append_chunks(
    durability int, clock_ms bigint,
    ids bigint[], routes bigint[], counts bigint[], lengths bigint[], sizes bigint[], directories bytea[], bodies bytea[],
    x_topics bigint[], x_queues bigint[], x_bytes bigint[], x_bitmaps bytea[],
    OUT appended bigint[], OUT ends bigint[], OUT first_ids bigint[], OUT times bigint[]
) LANGUAGE plpgsql AS $$
DECLARE locked int[] := '{}'; offsets bigint[]; total bigint := 0; base bigint; ignored text;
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
        RETURNING topic, end_pos, first_id, published_ms)
    SELECT array_agg(topic), array_agg(end_pos), array_agg(first_id), array_agg(published_ms)
    INTO appended, ends, first_ids, times FROM inserted;
    IF cardinality(x_queues) > 0 THEN
        INSERT INTO landline.exclusions
        SELECT x_queues[i], ends[n], coalesce(x.end_messages, 0) + bit_count(x_bitmaps[i]),
               coalesce(x.end_bytes, 0) + x_bytes[i], x_bitmaps[i]
        FROM generate_subscripts(x_queues, 1) i CROSS JOIN array_position(appended, x_topics[i]) n
        LEFT JOIN landline.last_exclusion(x_queues[i], ends[n]) x ON true WHERE n IS NOT NULL;
    END IF;
END $$;

-- Writes one entry without a checkpoint to each of some distinct queues, under the conditions of may_write() and write_queue().
-- The c_ arrays describe the chunks that entry c_entries[k] relies on. If the node knows a chunk only from a notification,
-- c_contents has its directory followed by the queue's bitmap. The chunks marked in c_wanted are returned.
CREATE FUNCTION landline.write_entries(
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
                       (SELECT bitmap FROM landline.exclusions WHERE queue = ids[c_entries[k]] AND end_pos = c_ends[k]), ''))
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

DO $$
DECLARE f text;
BEGIN
    FOREACH f IN ARRAY '{append_chunks,write_entries}'::text[] LOOP
        EXECUTE format('ALTER FUNCTION landline.%I SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off '
                       'SET jit = off SET plan_cache_mode = force_generic_plan', f);
    END LOOP;
END $$;

REVOKE ALL ON FUNCTION landline.append_chunks, landline.write_entries FROM PUBLIC;
