-- The steps of `landline verify` and `repair` that must be atomic. See verify.rs. `base` is the key of a queue or topic.

local on_key = require('arguments').on_key
local text_of = require('common').text_of
local key_for = require('keys')
local payloads = require('payloads')
local running_plan = require('pins').running_plan
local open_at = require('queue').open_at
local is_trimmed = require('time').is_trimmed
local read_topic = require('topic').read_topic

local concat = table.concat
local sub = string.sub

local functions = {}

local ENTRIES_PER_CALL = 500
-- A repair marks a payload by this expiry time, in the year 9999. Storing the payload again removes the mark.
local MARK_MS = 253400000000000
local NO_EXPIRY = -1
local NO_KEY = -2

local function is_payload(suffix)
    return string.find(suffix, '^:ps?:') ~= nil
end

local function is_queue(base)
    return sub(base, 1, 8) == 'gcp.sub.'
end

-- Returns the queue and the topic, of which at least one is nil. The queue's time is that of its last write.
local function open(base, header)
    local q, t, failure
    if is_queue(base) then
        q, failure = open_at(base, header, 0)
    else
        t, failure = read_topic(base, header)
    end

    if failure and sub(failure.err, 1, 6) ~= 'LLGONE' then error(failure) end
    return q, t
end

-- Returns the values of `Holdings`.
local function read_holdings(base, header)
    local q, t = open(base, header)
    local is_open = (q and not q.detached) or (t and not t.closed) or false
    local is_seeking = q and is_open and running_plan(q) ~= nil or false

    local names = redis.call('HKEYS', key_for.snapshots(base))
    table.sort(names)
    local snapshots = {}
    for at, name in ipairs(names) do
        snapshots[2 * at - 1] = name
        snapshots[2 * at] = redis.call('HEXISTS', base, 'c:' .. name)
    end

    local last_seek = redis.call('HGET', base, 'sp') or ''
    local fingerprint = concat({ tostring(is_open), tostring(is_seeking), last_seek, concat(names, ' ') }, ' ')
    return fingerprint, is_open, is_seeking, snapshots
end

functions.landline_read_holdings = on_key({}, function(base, request)
    return { read_holdings(base, request.header) }
end)

functions.landline_check_index = on_key({ 'snapshot:optional', 'after:optional' }, function(base, request)
    local q = open(base, request.header)
    if q and q.unacked > 0 and redis.call('EXISTS', key_for.index(base)) == 0 then
        return redis.error_reply('LLCORRUPT the subscription has a backlog, but its index is missing')
    end

    local holder = is_queue(base) and payloads.of_queue(base) or payloads.of_topic(base, request.snapshot)
    local index = request.snapshot and key_for.snapshot(base, request.snapshot) or key_for.index(base)
    local from = request.after and '(' .. request.after or '-'
    local rows = redis.call('XRANGE', index, from, '+', 'COUNT', text_of(ENTRIES_PER_CALL))

    local private = {}
    local shared = {}
    local messages = 0
    local lost = 0
    local unneeded = 0
    -- Otherwise the queue's next call continues to trim it.
    local is_settled = q and q.due > q.now and q.pinned_before == 0
    for _, row in ipairs(rows) do
        local _, count, bytes, ms = struct.unpack('<c8I2I4I8', row[2][2])
        local e = payloads.entry_of(row[2][2])
        table.insert(payloads.is_shared(e) and shared or private, e.payload)
        messages = messages + count

        -- An entry that expires during a seek can return without its payload, until retention removes it again.
        local has_expired = q and ms + q.retention <= q.now
        if not has_expired and holder.topic and not payloads.is_held(holder, e) then lost = lost + count end
        if is_settled and is_trimmed(q, { c = tonumber(sub(row[1], 1, -3)) }) then unneeded = unneeded + bytes end
    end
    return { concat(private), concat(shared), messages, lost, unneeded, #rows == ENTRIES_PER_CALL and rows[#rows][1] }
end)

functions.landline_measure_keys = on_key({ 'suffixes:list' }, function(base, request)
    local found = {}
    for _, suffix in ipairs(request.suffixes) do
        local key = base .. suffix
        local expiry = redis.call('PEXPIRETIME', key)
        if expiry == NO_EXPIRY or expiry == MARK_MS then
            found[#found + 1] = suffix
            found[#found + 1] = is_payload(suffix) and redis.call('STRLEN', key) or 0
        end
    end
    return { found }
end)

functions.landline_mark_payloads = on_key({ 'suffixes:list' }, function(base, request)
    for _, suffix in ipairs(request.suffixes) do
        if is_payload(suffix) then redis.call('PEXPIREAT', base .. suffix, text_of(MARK_MS), 'NX') end
    end
end)

functions.landline_remove_keys = on_key({ 'fingerprint', 'suffixes:list' }, function(base, request)
    if read_holdings(base, request.header) ~= request.fingerprint then return redis.error_reply('LLSTALE holdings') end
    for _, suffix in ipairs(request.suffixes) do
        local expiry = is_payload(suffix) and redis.call('PEXPIRETIME', base .. suffix)
        local has_only_holders = expiry == NO_KEY and sub(suffix, 1, 4) == ':ps:'
        if expiry and expiry ~= MARK_MS and not has_only_holders then return redis.error_reply('LLSTALE mark') end
    end

    for _, suffix in ipairs(request.suffixes) do redis.call('UNLINK', base .. suffix) end
end)

return { functions = functions }
