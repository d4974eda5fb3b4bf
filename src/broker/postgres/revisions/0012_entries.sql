-- Makes a batch of journal entries cheaper to write. A released revision never changes.

-- Every call starts each plan anew, which costs as much as several rows. The plans therefore have few columns and no aggregates.
CREATE OR REPLACE FUNCTION landline.write_entries(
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
