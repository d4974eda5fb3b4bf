-- Duplicate detection at publish. Publishes only insert keys, under their topic's lock; cleanup deletes them by batch.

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

-- The same as append(), and records the key of each message at `indexes`. If the topic has some of the keys, nothing is appended,
-- the outcome is 'duplicates', and the result has those messages' indexes and the IDs of their first copies.
CREATE FUNCTION landline.append_once(
    durability int, t bigint, route bigint, clock_ms bigint,
    counts bigint[], bytes bigint[], sizes bigint[], directories bytea[], bodies bytea[],
    x_queues bigint[], x_ends bigint[], x_bytes bigint[], x_bitmaps bytea[],
    indexes bigint[], highs bigint[], lows bigint[], window_ms bigint, max_keys bigint,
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
        durability, t, route, clock_ms, counts, bytes, sizes, directories, bodies, x_queues, x_ends, x_bytes, x_bitmaps);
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

DO $$
DECLARE f text;
BEGIN
    FOREACH f IN ARRAY '{append_once,expire_keys}'::text[] LOOP
        EXECUTE format('ALTER FUNCTION landline.%I SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off '
                       'SET jit = off SET plan_cache_mode = force_generic_plan', f);
    END LOOP;
END $$;

REVOKE ALL ON FUNCTION landline.append_once, landline.expire_keys, landline.key_bytes FROM PUBLIC;
