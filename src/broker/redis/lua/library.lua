-- Registers the functions. library.rs provides `modules`, which has the body of every other file by name, and `export`.
--
-- These rules hold in all modules:
--   * A function uses the keys of one hash slot, and this server's clock.
--   * A queue function reads what it needs, changes tables in memory, and writes them back in `finish`. The number of commands
--     therefore grows with the chunks that it touches, not with the messages.
--   * Payloads pass through Lua only in small deliveries and in compaction.
--   * Numbers are doubles and stay below 2^53. Opaque IDs are strings of 8 bytes.
--
-- The modules share these short names:
--   q  The open queue. queue.lua describes its fields.
--   c  The sequence of a chunk's first message, which names the chunk. The message at `index` has the sequence `c + index`.
--   e  A chunk's entry in the index.
--   k  The hash of an ordering key, as 8 bytes. Beside it, `key` is that key's state, and not a key of Redis.
-- luacheck: read globals modules export

local loaded = {}
-- The functions that a batch can call.
local batchable = {}

-- A module runs on first use, because Redis 7.0 hides the standard library while it loads functions.
local function require(name)
    loaded[name] = loaded[name] or modules[name](require)
    return loaded[name]
end

-- A function without a flag is rejected when Redis is full.
local function register(name, module, flag)
    local run, on_error
    local function callback(keys, args)
        run = run or require(module).functions[name]
        on_error = on_error or require('common').on_error
        on_error.undo = nil

        local ok, result = pcall(run, keys, args)
        if ok then return result end

        if on_error.undo then pcall(on_error.undo) end
        local message = type(result) == 'table' and result.err or tostring(result)
        return redis.error_reply(require('diagnose').explain(keys, message))
    end

    if flag == 'allow-oom' then batchable[name] = callback end
    export(name, callback, flag)
end

export('landline_batch', function(_, args) return require('batch').run(args, batchable) end, 'allow-oom')

register('landline_ack_order', 'ack_order', 'allow-oom')
register('landline_export_states', 'bulk', 'no-writes')
register('landline_import_chunks', 'bulk', 'allow-oom')
register('landline_import_attempts', 'bulk')
register('landline_import_topic', 'bulk')
register('landline_record_cleanup', 'cleanups', 'allow-oom')
register('landline_list_cleanups', 'cleanups', 'no-writes')
register('landline_join_client', 'clients', 'allow-oom')
register('landline_transfer', 'clients', 'allow-oom')
register('landline_compact', 'compact', 'allow-oom')
register('landline_take_dead', 'dead_letters', 'allow-oom')
register('landline_settle_dead', 'dead_letters', 'allow-oom')
register('landline_held', 'expiry', 'no-writes')
register('landline_discard', 'expiry', 'allow-oom')
register('landline_withdraw', 'handoff', 'allow-oom')
register('landline_reserve_ids', 'ids', 'allow-oom')
register('landline_acknowledge_in_order', 'in_order', 'allow-oom')
register('landline_lease', 'lease', 'allow-oom')
register('landline_list_place', 'listing', 'no-writes')
register('landline_list_lines', 'listing', 'no-writes')
register('landline_open_topic', 'manage', 'allow-oom')
register('landline_close_topic', 'manage', 'allow-oom')
register('landline_attach', 'manage', 'allow-oom')
register('landline_remove_from_route', 'manage', 'allow-oom')
register('landline_hold_route', 'manage', 'allow-oom')
register('landline_route', 'manage', 'no-writes')
register('landline_open_queue', 'manage', 'allow-oom')
register('landline_detach_queue', 'manage', 'allow-oom')
register('landline_request_wake', 'manage', 'allow-oom')
register('landline_renew_queue', 'manage', 'allow-oom')
register('landline_renew_topic', 'manage', 'allow-oom')
register('landline_enable_sharing', 'manage', 'allow-oom')
register('landline_purge', 'manage', 'allow-oom')
register('landline_trim', 'manage', 'allow-oom')
register('landline_peek', 'peek', 'no-writes')
register('landline_permit', 'permits', 'allow-oom')
register('landline_pin_index', 'plan', 'allow-oom')
register('landline_renew_pin', 'plan', 'allow-oom')
register('landline_release_index', 'plan', 'allow-oom')
register('landline_seek_part', 'plan', 'allow-oom')
register('landline_seek_refer', 'plan')
register('landline_seek_push', 'plan', 'allow-oom')
register('landline_seek_switch', 'plan', 'allow-oom')
register('landline_tidy_queue', 'plan', 'allow-oom')
register('landline_publish', 'publish')
register('landline_begin_publish', 'publish')
register('landline_find_publish', 'publish', 'no-writes')
register('landline_put', 'put')
register('landline_essential_put', 'put', 'allow-oom')
register('landline_put_log', 'put')
register('landline_put_snapshot', 'put')
register('landline_begin_change', 'records')
register('landline_end_change', 'records', 'allow-oom')
register('landline_list', 'records', 'no-writes')
register('landline_begin_essential_change', 'records', 'allow-oom')
register('landline_write', 'records', 'allow-oom')
register('landline_writable', 'records', 'allow-oom')
register('landline_seek_time', 'seek', 'allow-oom')
register('landline_acknowledge', 'settle', 'allow-oom')
register('landline_extend', 'settle', 'allow-oom')
register('landline_nack', 'settle', 'allow-oom')
register('landline_release', 'settle', 'allow-oom')
register('landline_defer', 'settle', 'allow-oom')
register('landline_recover', 'settle', 'allow-oom')
register('landline_check', 'settle', 'allow-oom')
register('landline_find_unread', 'settle', 'allow-oom')
register('landline_renew_unread', 'settle', 'allow-oom')
register('landline_release_unread', 'settle', 'allow-oom')
register('landline_open_snapshot', 'snapshot')
register('landline_clear_snapshot', 'snapshot', 'allow-oom')
register('landline_add_to_snapshot', 'snapshot')
register('landline_seal_snapshot', 'snapshot', 'allow-oom')
register('landline_close_snapshot', 'snapshot')
register('landline_drop_snapshot', 'snapshot', 'allow-oom')
register('landline_stats', 'statistics', 'allow-oom')
register('landline_stream_lock', 'streams', 'allow-oom')
register('landline_stream_unlock', 'streams', 'allow-oom')
register('landline_stream_append', 'streams', 'allow-oom')
register('landline_stream_read', 'streams', 'no-writes')
register('landline_sweep', 'sweep', 'allow-oom')
register('landline_topic_info', 'topic', 'no-writes')
register('landline_list_unfinished', 'unfinished', 'no-writes')
register('landline_read_unfinished', 'unfinished', 'no-writes')
register('landline_finish_publish', 'unfinished', 'allow-oom')
register('landline_continue_scans', 'updates', 'allow-oom')
register('landline_read_holdings', 'verify', 'no-writes')
register('landline_check_index', 'verify', 'no-writes')
register('landline_measure_keys', 'verify', 'no-writes')
register('landline_mark_payloads', 'verify', 'allow-oom')
register('landline_remove_keys', 'verify', 'allow-oom')
