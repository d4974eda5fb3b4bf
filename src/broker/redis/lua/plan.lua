-- Seeks that rebuild the index: large rewinds, replays, and those that need the topic's log or a snapshot.
-- The node reads the queue, and writes the missing payloads and a plan. Short calls then build a new index from the plan,
-- followed by the entries published since. The last call replaces the index in use, and the seek takes effect there.
--
-- Meanwhile the seek pins the index (pins.lua), so that the new one names no payload that has been removed.

local complete = require('append').complete
local read_part = require('append').read_part
local on_key = require('arguments').on_key
local on_queue = require('arguments').on_queue
local INFINITE = require('common').INFINITE
local bulk = require('common').bulk
local on_error = require('common').on_error
local text_of = require('common').text_of
local key_for = require('keys')
local read_mask = require('masks').read_mask
local unmasked = require('masks').unmasked
local place_entry = require('new_index').place_entry
local read_plan = require('new_index').read_plan
local write_plan = require('new_index').write_plan
local respond = require('notify').respond
local write_back = require('notify').write_back
local payloads = require('payloads')
local PIN_MS = require('pins').PIN_MS
local add_pin = require('pins').add_pin
local end_pin = require('pins').end_pin
local is_seek = require('pins').is_seek
local remove_unindexed = require('pins').remove_unindexed
local renew_pin = require('pins').renew_pin
local running_plan = require('pins').running_plan
local supersede_seeks = require('pins').supersede_seeks
local read_entry = require('queue').read_entry
local drop_deliveries = require('seek').drop_deliveries
local unpack_set = require('sets').unpack_set
local advance = require('time').advance

local byte = string.byte
local max = math.max
local sub = string.sub

local functions = {}

-- The new index begins this far behind the old one, more than is published meanwhile.
local LEAP = 1073741824
-- What a step of the plan or a moved entry costs is about 15 us: some milliseconds a call.
local MOVES_PER_CALL = 300

-- Longer than any publish that gets its IDs before a snapshot and reaches the queue after it; see `note_late`.
local LATE_MS = 3600000

-- Returns whether a seek can pin the index now. Seeks share one list of copies, so that must be empty first.
local function make_way(q, holder, max_age_ms)
    if redis.call('ZSCORE', key_for.holders(q.key), holder) then return true end
    if not supersede_seeks(q, holder, max_age_ms) then return false end

    -- If this call is a late duplicate, the seek must not resume a plan whose copies have been removed.
    redis.call('UNLINK', key_for.plan_progress(key_for.plan(q.key, sub(holder, 2))))
    return not remove_unindexed(q.key)
end

functions.landline_pin_index = on_queue({
    'holder',
    'snapshot:optional',
    'boundary:number',
    'max_age_ms:number',
}, function(q, request)
    if q.detached then return redis.error_reply('LLGONE the queue is detached') end
    advance(q)

    redis.call('ZREMRANGEBYSCORE', key_for.holders(q.key), '0', '0')
    if is_seek(request.holder) and not make_way(q, request.holder, request.max_age_ms) then return respond(q, false) end
    add_pin(q, request.holder, is_seek(request.holder) and INFINITE or q.next_seq)

    if request.boundary then
        redis.call('HSET', key_for.late_publishes(q.key), request.snapshot, struct.pack('<I8', request.boundary))
        redis.call('PEXPIRE', key_for.late_publishes(q.key), text_of(LATE_MS))
    end

    local late = {}
    local packed = request.snapshot and redis.call('HGET', key_for.late_publishes(q.key), request.snapshot) or ''
    for at = 9, #packed, 8 do late[#late + 1] = (struct.unpack('<I8', packed, at)) end

    local first_untouched = max(q.cur + q.skip, q.masked + 1)
    return respond(q, false, q.next_seq, first_untouched, q.barrier, q.retain, q.retention, late)
end)

functions.landline_renew_pin = on_queue({ 'holder' }, function(q, request)
    renew_pin(q, request.holder)
end)

functions.landline_release_index = on_queue({ 'holder', 'barrier:number' }, function(q, request)
    local lasted = end_pin(q.key, request.holder)
    q.due = q.now
    advance(q)
    return respond(q, false, lasted and q.barrier == request.barrier)
end)

-- Ends a seek that has lost part of its plan or copies in a failover. The index in use stays as it is.
local function abandon_plan(q, name)
    end_pin(q.key, 's' .. name)
    error({ err = 'LLSTAGED part of the seek was lost before it took effect' })
end

local function read_import(step)
    local id, ms, at = struct.unpack('<I8I8', step, 2)
    local e = read_part(sub(step, at))
    complete(e, id, ms)
    return e
end

-- One step of a plan: `K`eep an own entry, without what counts as acknowledged until the next seek, and without what is gone for
-- good; `D`iscard one; or `I`mport a copy or a reference. Returns the entry for the new index, if any.
local function plan_step(q, name, text)
    local kind, at = sub(text, 1, 1), 2
    if kind == 'D' then
        redis.call('RPUSH', key_for.plan_unused(key_for.plan(q.key, name)), sub(text, at))
        return nil
    end

    local e
    if kind == 'K' then
        local c, some
        c, some, at = struct.unpack('<I8B', text, at)
        local rows = redis.call('XRANGE', key_for.index(q.key), text_of(c), text_of(c))
        if not rows[1] then return end -- beyond its retention meanwhile
        e = read_entry(rows[1])
        if some == 1 then e.aside, at = unpack_set(text, at) end
        if byte(text, at) == 1 then e.gone = unpack_set(text, at + 1) end
    else
        e = read_import(text)
        if not q.ordered then e.keys = '' end
        if not payloads.is_imported(q, e) then abandon_plan(q, name) end
    end
    return e
end

-- Places up to `count` entries that the plan does not cover; returns whether these were all. Those published before the time
-- `floor` count as acknowledged.
local function catch_up(q, p, count, floor_ms)
    local rows = redis.call('XRANGE', key_for.index(q.key), text_of(p.caught), '+', 'COUNT', text_of(count))
    for _, row in ipairs(rows) do
        local e = read_entry(row)
        local gone = e.ms < p.restore_from_ms and redis.call('HGET', key_for.gone(q.key), text_of(e.c))
        if gone then e.gone = read_mask(gone) end
        if e.ms < floor_ms then e[q.retain and 'aside' or 'gone'] = { lo = 0, hi = e.n - 1, count = e.n } end

        p.caught = e.c + e.n
        if unmasked(e, e.gone) > 0 then
            place_entry(q, p, e)
        else
            redis.call('RPUSH', key_for.plan_unused(p.name), payloads.to_item(e))
        end
    end
    return #rows < count
end

functions.landline_seek_part = on_queue({
    'planned_end:number',
    'floor_ms:number',
    'restore_from_ms:number',
    'plan',
    'steps:number',
}, function(q, request)
    if q.detached then return redis.error_reply('LLGONE the queue is detached') end
    if not redis.call('ZSCORE', key_for.holders(q.key), 's' .. request.plan) then return respond(q, false) end

    local plan = key_for.plan(q.key, request.plan)
    local p = read_plan(plan)
    if not p then
        if redis.call('LLEN', plan) ~= request.steps then abandon_plan(q, request.plan) end
        local first = q.next_seq + LEAP
        p = { name = plan, first = first, cursor = first, next_seq = first, total = 0, stored = 0, unacked = 0, bytes = 0,
            masked = 0, holes = first, caught = request.planned_end, restore_from_ms = request.restore_from_ms }
    end

    local steps = redis.call('LPOP', plan, text_of(MOVES_PER_CALL))
    for _, text in ipairs(steps or {}) do
        local e = plan_step(q, request.plan, text)
        if e then place_entry(q, p, e) end
    end
    local is_done = not steps and catch_up(q, p, MOVES_PER_CALL, request.floor_ms)

    write_plan(p)
    -- Here false would mean `None`.
    return respond(q, false, is_done and 0 or 1)
end)

local function check_pin(queue, plan)
    if not redis.call('ZSCORE', key_for.holders(queue), 's' .. plan) then error({ err = 'LLSTALE hold' }) end
end

functions.landline_seek_refer = on_queue({
    'plan',
    { 'sources', 'payload', 'snapshot:optional' },
}, function(q, request)
    check_pin(q.key, request.plan)

    local referred = {}
    for at, source in ipairs(request.sources) do
        local e = { payload = source.payload, flags = payloads.SHARED }
        referred[at] = payloads.refer(q, e, payloads.of_topic(q.topic, source.snapshot))
        if referred[at] then redis.call('RPUSH', key_for.seek_copies(q.key), payloads.to_item(e)) end
    end
    return { referred }
end)

functions.landline_seek_push = on_key({ 'plan', 'steps:list' }, function(queue, request)
    local copies = {}
    for _, step in ipairs(request.steps) do
        local e = sub(step, 1, 1) == 'I' and read_import(step)
        if e and not payloads.is_shared(e) then copies[#copies + 1] = e.payload end
    end

    on_error.undo = function()
        for _, id in ipairs(copies) do payloads.discard(queue, id) end
    end
    check_pin(queue, request.plan)
    bulk('RPUSH', key_for.seek_copies(queue), copies)

    local plan = key_for.plan(queue, request.plan)
    bulk('RPUSH', plan, request.steps)
    redis.call('PEXPIRE', plan, text_of(PIN_MS))
end)

local function take_over(from, to)
    redis.call('UNLINK', to)
    if redis.call('EXISTS', from) == 1 then
        redis.call('RENAME', from, to)
        redis.call('PERSIST', to)
    end
end

functions.landline_seek_switch = on_queue({ 'floor_ms:number', 'plan' }, function(q, request)
    if q.detached then return redis.error_reply('LLGONE the queue is detached') end
    local plan = key_for.plan(q.key, request.plan)
    if redis.call('EXISTS', plan) == 1 then abandon_plan(q, request.plan) end
    advance(q)
    local p = redis.call('ZSCORE', key_for.holders(q.key), 's' .. request.plan) and read_plan(plan)
    if p then
        write_back(q)
        drop_deliveries(q)
        repeat until catch_up(q, p, 500, request.floor_ms)
        take_over(key_for.plan_index(plan), key_for.index(q.key))
        take_over(key_for.plan_gone(plan), key_for.gone(q.key))
        take_over(key_for.plan_set_aside(plan), key_for.set_aside(q.key))
        redis.call('UNLINK', key_for.plan_progress(plan), plan, key_for.holders(q.key), key_for.seek_copies(q.key))
        redis.call('UNLINK', key_for.plan_sequences(plan), key_for.plan_acks(plan))
        redis.call('PERSIST', key_for.plan_unused(plan))
        -- A repetition of this call is told by it.
        redis.call('HSET', q.key, 'sp', request.plan)
        q.next_seq, q.total, q.stored, q.unacked, q.bytes, q.masked = p.next_seq, p.total, p.stored, p.unacked, p.bytes, p.masked
        q.cur, q.skip, q.retained_from, q.gaps_before, q.pinned_before = p.cursor, 0, p.first, p.holes, 0
        q.used = q.now
        q.lease = q.lease + 1
        q.barrier = q.lease + 1
        q.available = true
        q.due = q.now
        return respond(q, true, true)
    end

    return respond(q, false, redis.call('HGET', q.key, 'sp') == request.plan)
end)

functions.landline_tidy_queue = on_queue({ 'holder' }, function(q, request)
    end_pin(q.key, request.holder)
    if not running_plan(q) and remove_unindexed(q.key) then return respond(q, false, true) end

    q.due = q.now
    advance(q)
    return respond(q, false, q.due <= q.now)
end)

return { functions = functions }
