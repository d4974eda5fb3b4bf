-- Drops what only releases up to 0.4.0 used. A released revision never changes.
--
-- The objects do no harm. So they stay if dropping them would make a node wait, as for a pg_dump, or fail.
DO $$
BEGIN
    LOCK landline.old_nodes NOWAIT;
    DROP TABLE landline.old_nodes;
    DROP VIEW landline.exclusions;
    DROP FUNCTION landline.read_outbox, landline.take_outbox, landline.trim_logs;
EXCEPTION WHEN lock_not_available OR insufficient_privilege OR dependent_objects_still_exist THEN
    NULL;
END $$;
