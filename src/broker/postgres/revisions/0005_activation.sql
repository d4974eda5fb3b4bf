-- Detects nodes of 0.2.0, so that migration 3 can wait until they are gone. Only they call poll() and read_queue() from now on.

-- When such a node last polled; 0 if the schema has never had one.
CREATE TABLE landline.old_nodes (seen_ms bigint NOT NULL);
ALTER TABLE landline.old_nodes REPLICA IDENTITY FULL;
INSERT INTO landline.old_nodes SELECT CASE WHEN EXISTS (SELECT FROM landline.changes) THEN landline.now_ms() ELSE 0 END;

ALTER FUNCTION landline.poll RENAME TO poll_changes;
ALTER FUNCTION landline.read_queue RENAME TO read_journal;

CREATE FUNCTION landline.poll(
    seen bigint, watched bigint[],
    OUT clock_ms bigint, OUT latest bigint, OUT kinds text[], OUT names bytea[], OUT stamps bigint[], OUT heads bigint[]
) LANGUAGE plpgsql SET jit = off SET lock_timeout = '2s' AS $$
BEGIN
    IF (SELECT abs(landline.now_ms() - seen_ms) > 5000 FROM landline.old_nodes)
       AND pg_try_advisory_xact_lock(landline.lock_key('old nodes', 0)) THEN
        PERFORM set_config('synchronous_commit', 'off', true);
        UPDATE landline.old_nodes SET seen_ms = landline.now_ms();
    END IF;
    SELECT * INTO clock_ms, latest, kinds, names, stamps, heads FROM landline.poll_changes(seen, watched);
END $$;

CREATE FUNCTION landline.read_queue(q bigint, seen bigint, seen_stamp bigint, pos bigint, wanted bigint)
RETURNS TABLE (
    version bigint, stamp bigint, head bigint, streaming_ms bigint, checkpoint bytea, entries bytea[],
    ends bigint[], times bigint[], directories bytea[], exclusions bytea[]
) LANGUAGE sql STABLE AS $$ SELECT * FROM landline.read_journal(q, seen, seen_stamp, pos, wanted) $$;

REVOKE ALL ON FUNCTION landline.poll, landline.read_queue FROM PUBLIC;
