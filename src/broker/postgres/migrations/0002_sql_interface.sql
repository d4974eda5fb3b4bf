-- What applications and operators use from SQL: publish(), the table of rejected messages and the backlog view.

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
INSERT INTO landline.outbox_floor VALUES (0, 0, '0');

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

-- The oldest committed rows, except those of some topics.
CREATE FUNCTION landline.read_outbox(max_rows bigint, max_bytes bigint, skipped text[])
RETURNS TABLE (id bigint, topic text, data bytea, attributes text, ordering_key text) LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off AS $$
BEGIN
    FOR id, topic, data, attributes, ordering_key IN
        SELECT o.id, o.topic, o.data, o.attributes::text, o.ordering_key FROM landline.outbox o
        WHERE o.id >= (SELECT f.id FROM landline.outbox_floor f) AND o.topic <> ALL (skipped) ORDER BY o.id LIMIT max_rows
    LOOP
        RETURN NEXT;
        max_bytes := max_bytes - length(data) - octet_length(attributes) - octet_length(ordering_key);
        EXIT WHEN max_bytes <= 0;
    END LOOP;
END $$;

-- Removes rows, keeping those that have a reason in `rejected`. Returns false if another node has taken any of them,
-- and then the caller must roll back.
CREATE FUNCTION landline.take_outbox(durability int, ids bigint[], reasons text[]) RETURNS boolean LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
DECLARE taken bigint;
BEGIN
    PERFORM landline.begin_write(durability), pg_advisory_xact_lock(landline.lock_key('outbox', 0));
    INSERT INTO landline.rejected
    SELECT o.*, r.reason FROM unnest(ids, reasons) r (id, reason), LATERAL (SELECT * FROM landline.outbox WHERE id = r.id LIMIT 1) o
    WHERE r.reason IS NOT NULL;
    DELETE FROM landline.outbox WHERE id = ANY (ids);
    GET DIAGNOSTICS taken = ROW_COUNT;
    RETURN taken = cardinality(ids);
END $$;

CREATE FUNCTION landline.raise_outbox_floor() RETURNS void LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
DECLARE f landline.outbox_floor; drawn bigint;
BEGIN
    -- The horizon must be an id that is assigned after the sequence was read.
    IF pg_current_xact_id_if_assigned() IS NOT NULL OR NOT pg_try_advisory_xact_lock(landline.lock_key('outbox floor', 0)) THEN
        RETURN;
    END IF;
    PERFORM landline.begin_write(-1);
    SELECT * INTO f FROM landline.outbox_floor;
    SELECT last_value INTO drawn FROM landline.outbox_id_seq;
    IF drawn = f.id THEN
        RETURN;
    ELSIF f.horizon < pg_snapshot_xmin(pg_current_snapshot()) THEN
        SELECT least(f.candidate, min(id)) INTO f.id FROM landline.outbox WHERE id >= f.id;
    ELSIF f.horizon < pg_snapshot_xmax(pg_current_snapshot()) THEN
        RETURN;  -- A horizon beyond that was restored from a dump of another server, and is replaced.
    END IF;
    UPDATE landline.outbox_floor SET id = f.id, candidate = drawn, horizon = pg_current_xact_id();
END $$;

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
LEFT JOIN LATERAL (SELECT * FROM landline.exclusions WHERE queue = q.id ORDER BY end_pos DESC LIMIT 1) x ON true
LEFT JOIN LATERAL (
    SELECT * FROM landline.chunks WHERE topic = q.topic AND end_pos > greatest(j.unacked_pos, f.pos) ORDER BY end_pos LIMIT 1
) oldest ON true
CROSS JOIN LATERAL (
    SELECT coalesce(least(head.end_pos - coalesce(x.end_messages, 0) - j.settled_messages, head.end_pos - f.pos), 0) AS messages,
           CASE WHEN head.end_pos > f.pos THEN head.end_bytes - coalesce(x.end_bytes, 0) - j.settled_bytes ELSE 0 END AS bytes
) b
WHERE q.attached;

CREATE VIEW landline.backlog AS
SELECT name AS subscription, topic, messages, bytes, in_flight, to_timestamp(oldest_ms / 1000.0) AS oldest_publish_time
FROM landline.queue_statistics;

-- Those of some queues whose statistics are exact without replaying their journals.
CREATE FUNCTION landline.quiet_queues(ids bigint[], at_ms bigint) RETURNS SETOF landline.queue_statistics LANGUAGE sql STABLE
SET jit = off AS $$
    SELECT * FROM landline.queue_statistics
    WHERE id = ANY (ids) AND quiet AND (messages = 0 OR oldest_is_exact AND oldest_ms + retention_ms > at_ms)
$$;
