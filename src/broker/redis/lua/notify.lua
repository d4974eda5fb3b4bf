-- The end of every queue function: writes the queue back, and notifies the nodes that wait for it.

local MESSAGES_PER_WAKE = require('common').MESSAGES_PER_WAKE
local text_of = require('common').text_of
local remove_unblocked = require('early_acks').remove_unblocked
local key_for = require('keys')
local flush_keys = require('ordering').flush_keys
local by = require('queue').by
local current = require('queue').current
local flush_chunks = require('queue').flush_chunks
local flush_lists = require('queue').flush_lists
local flush_retries = require('queue').flush_retries
local pack_state = require('queue').pack_state
local remove_acked_late = require('time').remove_acked_late

local ceil = math.ceil
local concat = table.concat
local max = math.max
local min = math.min
local sub = string.sub

-- Messages that are not in the line of a key.
local function unkeyed(q)
    local fresh = min(max(q.next_seq - q.cur - q.skip, 0), q.unacked)
    return fresh + redis.call('LLEN', key_for.ready(q.key))
end

local function available(q)
    if q.unacked <= q.out then return 0 end
    return unkeyed(q) + redis.call('LLEN', key_for.free_keys(q.key))
end

-- Notifies a node about the current queue.
local function tell(node, message)
    local told = current.is_colocated and redis.pcall('SPUBLISH', key_for.shard_channel(current.key, node), message)
    if type(told) == 'number' and told > 0 then return told end
    -- Whatever is wrong with notices, the call goes on: part of it is written.
    return redis.pcall('PUBLISH', key_for.node_channel(node), message)
end

-- A node that was woken may have vanished with its connection still open. The other waiting nodes check the queue after this
-- long.
local TURN_MS = 5000

-- Wakes as many waiting nodes, in turn, as there is work for.
local function offer(q)
    local count = available(q)
    if count == 0 then return end
    local units = ceil(count / MESSAGES_PER_WAKE)
    local popped = redis.call('ZPOPMIN', key_for.waiting_nodes(q.key), text_of(min(units, q.waiting)))
    q.waiting = max(q.waiting - #popped / 2, 0)
    local each_units = ceil(units / max(#popped / 2, 1))
    local at = 1
    while at < #popped do
        if popped[at] == q.node then
            q.wakes = q.wakes + each_units
        elseif tell(popped[at], struct.pack('<c1I4I2', 'W', each_units, #q.key) .. q.key) == 0 and q.waiting > 0 then
            -- Nobody listens there any more (or it listens elsewhere in the cluster): the next one gets the turn as well.
            local next = redis.call('ZPOPMIN', key_for.waiting_nodes(q.key), '1')
            if next[1] then
                q.waiting = q.waiting - 1
                popped[#popped + 1] = next[1]
                popped[#popped + 1] = next[2]
            end
        end
        at = at + 2
    end
    if q.waiting > 0 then by(q, q.now + TURN_MS) end
end

-- What a function answers first if it writes nothing.
local function unchanged(q)
    return struct.pack('<I8I8I8I4I1I4', q.now, q.due, q.operation, 0, 0, 0), '', ''
end

local function write_details(q)
    flush_lists(q)
    flush_retries(q)
    flush_keys(q)
end

local function write_back(q)
    if q.has_details then write_details(q) end
    flush_chunks(q)
end

-- Tells the sessions to which lines of ordering keys are offered. Returns those of the caller's node.
local function tell_owners(q)
    local own = ''
    for session in pairs(q.owners) do
        local node = sub(session, 1, 4)
        if node == q.node then
            own = own .. session
        else
            tell(node, struct.pack('<c1c8I2', 'S', session, #q.key) .. q.key)
        end
    end
    return own
end

local function write_counts(q)
    for field, change in pairs(q.counts) do
        redis.call('HINCRBY', q.key, field, text_of(change))
        q.counts[field] = nil
    end
end

-- Writes everything back and answers what every queue function answers first. Further arguments are fields and values for the
-- queue's hash.
local function finish(q, offering, ...)
    if q.has_details then
        remove_acked_late(q)
        remove_unblocked(q)
        write_details(q)
        write_counts(q)
    end
    flush_chunks(q)

    if (q.available or offering) and q.waiting > 0 and not q.detached then offer(q) end
    local due = q.due
    if due < q.announced_due then
        if q.waiting > 0 then
            for _, node in ipairs(redis.call('ZRANGE', key_for.waiting_nodes(q.key), '0', '-1')) do
                if node ~= q.node then tell(node, struct.pack('<c1I8I2', 'T', due, #q.key) .. q.key) end
            end
        end
        q.announced_due = due
    end
    if q.remote then
        for node, notes in pairs(q.remote) do tell(node, struct.pack('<c1I2', 'E', #q.key) .. q.key .. concat(notes)) end
    end
    local owners = q.has_details and tell_owners(q) or ''

    q.operation = q.operation + 1
    redis.call('HSET', q.key, 's', pack_state(q), ...)
    local head = struct.pack('<I8I8I8I4I1I4', q.now, due, q.operation, q.wakes, q.dead and 1 or 0, q.expired)
    return head, q.ended and concat(q.ended) or '', owners
end

local function register_waiting(q)
    q.waiting = q.waiting + redis.call('ZADD', key_for.waiting_nodes(q.key), 'NX', text_of(q.now), q.node)
end

-- Writes the queue back, and returns an `Updated` response with further values. With `offering`, it wakes waiting nodes even if
-- this call has made no message available.
local function respond(q, offering, ...)
    local status, ended, owners = finish(q, offering)
    return { status, ended, owners, ... }
end

-- The same for a call that has changed nothing.
local function respond_unchanged(q, ...)
    local status, ended, owners = unchanged(q)
    return { status, ended, owners, ... }
end

return {
    available = available,
    finish = finish,
    register_waiting = register_waiting,
    respond = respond,
    respond_unchanged = respond_unchanged,
    tell = tell,
    unkeyed = unkeyed,
    write_back = write_back,
}
