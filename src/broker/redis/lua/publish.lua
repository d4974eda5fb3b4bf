-- Assigns IDs to a publish, and adds it to the queues in the hash slot of its topic. See calls/publish.rs.

local complete = require('append').complete
local enqueue = require('append').enqueue
local read_part = require('append').read_part
local caller = require('arguments').caller
local on_key = require('arguments').on_key
local bulk = require('common').bulk
local hex = require('common').hex
local on_error = require('common').on_error
local deduplication = require('deduplication')
local handoff = require('handoff')
local message_ids = require('ids')
local key_for = require('keys')
local payloads = require('payloads')
local open_at = require('queue').open_at
local advance = require('time').advance
local has_open_snapshot = require('topic').has_open_snapshot
local log_chunk = require('topic').log_chunk
local read_topic = require('topic').read_topic
local write_topic = require('topic').write_topic
local unfinished = require('unfinished')

local max = math.max
local min = math.min
local sub = string.sub

local functions = {}

-- The topic's field `w:NODE` has a node's last publish: its number, first ID, publish time, and whether it is logged.
local LAST_PUBLISH = '<I8I8I8I1'
-- A publish is retried within seconds, so the field is not needed after this.
local LAST_PUBLISH_MS = 3600000

-- Most of these nodes no longer exist.
local function forget_idle_nodes(t)
    local all = redis.call('HGETALL', t.key)
    local idle = {}
    for at = 1, #all, 2 do
        if sub(all[at], 1, 2) == 'w:' then
            local _, _, ms = struct.unpack(LAST_PUBLISH, all[at + 1])
            if ms + LAST_PUBLISH_MS < t.now then idle[#idle + 1] = all[at] end
        end
    end
    bulk('HDEL', t.key, idle)
end

local function stored(t, forgotten, statuses, oldest_unfinished, previous)
    return { 'stored', t.id, t.ms, t.logged, forgotten, oldest_unfinished or false, previous or false, statuses }
end

-- Returns the response to the node's last publish, if that had this number.
local function find_repeated(last_publish, number)
    if not last_publish then return nil end

    local last_number, id, ms, logged = struct.unpack(LAST_PUBLISH, last_publish)
    return last_number == number and stored({ id = id, ms = ms, logged = logged }, 0, {}) or nil
end

-- Returns the topic with the publish's `id` and `ms`, or nil and the response. `d` has the keys for duplicate detection, if any.
local function assign_ids(topic, request, count, d)
    request.caller = caller(request)
    local t, err = read_topic(topic, request.header, request.caller)
    if not t then return nil, err end
    if t.closed then return nil, redis.error_reply('LLGONE the topic is closed') end

    local repeated = find_repeated(t.last_publish, request.number)
    if repeated then return nil, repeated end
    if not t.last_publish then forget_idle_nodes(t) end

    if t.version ~= request.route_version then return nil, redis.error_reply('LLSTALE route') end

    local duplicates, newest_duplicate
    if d then duplicates, newest_duplicate = deduplication.find(t, d) end

    -- A publish in one call would overtake any unfinished one. A duplicate is confirmed only after its first copy is finished.
    local needed_id = request.recipients and t.last_id or newest_duplicate or 0
    local obstacle = request.block and unfinished.check(t, needed_id) or duplicates
    if obstacle then return nil, obstacle end

    local take_ids = request.block and message_ids.from_block or message_ids.from_counter
    t.id = take_ids(t, count, request.block)
    if not t.id then return nil, { 'needs_ids', t.last_id } end

    t.last_id = t.id + count - 1
    t.ms = t.now
    t.last_ms = t.now
    t.logged = t.retention > 0 or has_open_snapshot(t)
    return t
end

local function record_publish(t, request)
    write_topic(t, 'w:' .. request.caller, struct.pack(LAST_PUBLISH, request.number, t.id, t.ms, t.logged and 1 or 0))
end

local function all_exist(keys)
    for from = 1, #keys, 1000 do
        local last = min(from + 999, #keys)
        if redis.call('EXISTS', unpack(keys, from, last)) <= last - from then return false end
    end
    return true
end

-- Removes the expiry of the staged copies. Returns false and changes nothing if one is missing, as after a failover.
local function keep_staged(recipients)
    local staged = {}
    for _, recipient in ipairs(recipients) do
        staged[#staged + 1] = recipient.unindexed and payloads.key(recipient, recipient.unindexed)
    end
    if not all_exist(staged) then return false end

    for _, payload in ipairs(staged) do redis.call('PERSIST', payload) end
    return true
end

-- Redis checks `maxmemory` only before a call. Copies up to this size may exceed it, as any single write can.
local UNCHECKED_BYTES = 1048576
-- The allocator rounds a size up by at most this factor.
local ALLOCATION_FACTOR = 1.25

-- Returns an error if further copies of a chunk do not fit into Redis.
local function check_room(whole, copies)
    local needed = copies * whole.raw * ALLOCATION_FACTOR
    local info = needed > UNCHECKED_BYTES and redis.pcall('INFO', 'memory')
    if type(info) ~= 'string' then return nil end

    local function field(name) return tonumber(string.match(info, '\n' .. name .. ':(%d+)')) or 0 end
    local free = field('maxmemory') - field('used_memory') + field('mem_not_counted_for_evict')
    if field('maxmemory') == 0 or needed <= free then return nil end

    local text = "LLFULL the copies for the topic's subscriptions need %d bytes, and Redis has %d left of its maxmemory"
    return redis.error_reply(string.format(text, needed, max(free, 0)))
end

-- Adds a chunk to a queue and returns its status, or false if it has been deleted. `recipient.unindexed` is the entry whose
-- payload the queue holds, until its index has that.
local function add_to_queue(t, request, recipient, whole, may_move)
    local q, failure = open_at(recipient.key, request.header, t.now)
    if not q and sub(failure.err, 1, 6) ~= 'LLGONE' then error(failure) end
    if not q then return false end

    q.seen, q.confirmed = recipient.seen, recipient.confirmed
    if q.seen > q.operation then advance(q) end

    local e
    if recipient.chunk then
        e = recipient.unindexed
        complete(e, t.id, t.ms)
    else
        -- `before` and `c` are set later. Naming them here spares the table a resize.
        e = { payload = whole.payload, n = whole.n, bytes = whole.bytes, flags = whole.flags, keys = whole.keys, id = t.id,
            ms = t.ms, before = 0, c = 0 }
    end
    if not q.ordered then e.keys = '' end

    if not recipient.unindexed then
        payloads.copy(t.key, whole.payload, q, e, may_move)
        recipient.unindexed = e
    end
    enqueue(q, e)
    recipient.unindexed = nil

    return handoff.finish_publish(q, e, recipient.chunk and e or whole)
end

local function release_unindexed(holders)
    for _, holder in ipairs(holders) do
        if holder.unindexed then payloads.release(holder, { holder.unindexed }) end
    end
end

functions.landline_publish = on_key({
    'route_version:number',
    'number:number',
    'deduplication:optional',
    'block:optional',
    'chunk',
    'left_out',
    'are_copies_staged:boolean',
    { 'recipients', 'seen:number', 'confirmed:number', 'chunk:optional' },
}, function(topic, request, keys)
    local whole = read_part(request.chunk)
    local recipients = request.recipients
    -- The queues that get all messages, and the topic's log if it keeps them.
    local holders = {}
    for at = 1, #recipients do
        local recipient = recipients[at]
        recipient.key = keys[at + 1]
        recipient.topic = topic
        recipient.unindexed = recipient.chunk and read_part(recipient.chunk)
        if not recipient.chunk then holders[#holders + 1] = recipient end
    end

    on_error.undo = function()
        payloads.discard(topic, whole.payload)
        release_unindexed(recipients)
        release_unindexed(holders)
    end

    -- The last key never exists.
    keys[#keys] = nil
    if request.block and not all_exist(keys) then
        on_error.undo()
        return { 'key_missing' }
    end

    local d = request.deduplication and deduplication.read(request.deduplication)
    local t, response = assign_ids(topic, request, whole.n, d)
    if not t then
        local outcome, _, _, logged = unpack(response)
        -- The first run of a repeated publish owns its payloads, and a node that needs IDs uses its staged copies again.
        local keeps_copies = outcome == 'stored' or (outcome == 'needs_ids' and request.are_copies_staged)
        local is_log_copy = outcome == 'stored' and logged == 1
            and not payloads.is_held(payloads.of_topic(topic), { payload = whole.payload, flags = payloads.SHARED })
        if not is_log_copy then payloads.discard(topic, whole.payload) end
        if not keeps_copies then release_unindexed(recipients) end
        return response
    end

    if t.logged then holders[#holders + 1] = payloads.of_topic(topic) end
    local no_room = not t.shares and check_room(whole, #holders - 1)
    if no_room then
        on_error.undo()
        return no_room
    end

    if request.are_copies_staged and not keep_staged(recipients) then
        payloads.discard(topic, whole.payload)
        return redis.error_reply('LLSTAGED a copy of the messages was lost before it was published')
    end

    complete(whole, t.id, t.ms)
    if t.shares and #holders > 0 then
        payloads.share(topic, whole, holders)
        for _, holder in ipairs(holders) do holder.unindexed = whole end
    end

    local statuses = {}
    local is_moved = payloads.is_shared(whole)
    for at, recipient in ipairs(recipients) do
        local is_last = recipient == holders[#holders]
        statuses[at] = add_to_queue(t, request, recipient, whole, is_last)
        is_moved = is_moved or (is_last and statuses[at] ~= false)
    end
    release_unindexed(recipients)
    on_error.undo = nil

    if t.logged then
        log_chunk(t, whole, request.left_out)
    elseif not is_moved then
        payloads.discard(topic, whole.payload)
    end

    local forgotten = d and deduplication.record(t, d) or 0
    record_publish(t, request)
    return stored(t, forgotten, statuses)
end)

functions.landline_begin_publish = on_key({
    'route_version:number',
    'number:number',
    'deduplication:optional',
    'block',
    'count:number',
    'payload',
    'targets',
}, function(topic, request)
    local d = request.deduplication and deduplication.read(request.deduplication)
    on_error.undo = function()
        redis.call('HDEL', key_for.unfinished_publishes(topic), 'p:' .. hex(request.payload))
    end

    local t, response = assign_ids(topic, request, request.count, d)
    if not t then
        if response[1] ~= 'stored' then on_error.undo() end
        return response
    end
    on_error.undo = nil

    record_publish(t, request)

    -- The intent comes first: a key without one would confirm a message that no queue has.
    local oldest, previous = unfinished.begin(t, d and d.window or 0, request.payload, request.targets)
    return stored(t, d and deduplication.record(t, d) or 0, {}, oldest, previous)
end)

functions.landline_find_publish = on_key({ 'number:number' }, function(topic, request)
    return find_repeated(redis.call('HGET', topic, 'w:' .. caller(request)), request.number)
end)

return { functions = functions }
