-- Message IDs.
-- IDs come from one counter in the catalog, so they are unique across topics. They also increase within a topic, which snapshots
-- rely on. The counter never falls behind the clock in microseconds, so a Redis that lost data does not repeat IDs.

local on_key = require('arguments').on_key
local clock = require('common').clock
local text_of = require('common').text_of
local key_for = require('keys')
local write_topic = require('topic').write_topic

local concat = table.concat
local max = math.max

local functions = {}

-- Takes `count` IDs above the topic's last one from the counter, and returns the first.
local function from_counter(t, count)
    local first = max(tonumber(redis.call('HGET', key_for.CATALOG, 'm') or 0) + 1, t.last_id + 1, t.now * 1000)
    redis.call('HSET', key_for.CATALOG, 'm', text_of(first + count - 1))
    return first
end

-- Identifies this copy of the library in this Redis process.
local instance

-- In a Cluster the counter is in another slot, so a topic uses a block of IDs that a node reserved. A block from before a restart
-- or failover is abandoned, because the record of its use may have been lost. `block` is a new one, which may be empty.
-- Returns the first ID, or nil if the caller must reserve a block.
local function from_block(t, count, block)
    instance = instance or concat(redis.call('TIME'), '.')
    local stop, owner = string.match(redis.call('HGET', t.key, 'b') or '', '^(%d+) (.*)')
    if owner == instance and t.last_id + count < tonumber(stop) then return t.last_id + 1 end

    local offered, size = struct.unpack('<I8I8', block)
    local first = max(offered, t.last_id + 1)
    if first + count > offered + size then return nil end
    redis.call('HSET', t.key, 'b', text_of(offered + size) .. ' ' .. instance)

    -- The publish can still fail, and the next one must not take the IDs before the block.
    t.last_id = first - 1
    write_topic(t)
    return first
end

functions.landline_reserve_ids = on_key({ 'last_id:number', 'count:number' }, function(_, request)
    local now = clock((struct.unpack('<i8', request.header)))
    return { from_counter({ last_id = request.last_id, now = now }, request.count) }
end)

return {
    from_block = from_block,
    from_counter = from_counter,
    functions = functions,
}
