-- Allows values of format 2, and stops any node of 0.2.0 that is still running. A released migration never changes.

CREATE OR REPLACE FUNCTION landline.poll(
    seen bigint, watched bigint[],
    OUT clock_ms bigint, OUT latest bigint, OUT kinds text[], OUT names bytea[], OUT stamps bigint[], OUT heads bigint[]
) LANGUAGE plpgsql AS $$
BEGIN
    RAISE 'unsupported version: a later release has migrated the schema; upgrade Landline';
END $$;

DROP FUNCTION landline.read_queue, landline.trim;
