-- Stores, shares and removes payloads. docs/contributing/engines.md has the rules.
--
-- A *holder* is an index that refers to payloads: an open queue, or the result of `of_queue` or `of_topic`. An *entry* is any
-- table with a payload's ID and its chunk's flags.
--
--   KEY:p:ID  string  a private payload of that queue or topic, or one that a transaction has stored for its call
--   T:ps:ID   string  a shared payload
--   T:ph:ID   hash    its holders, each with the packed set of the messages that it needs, or `ALL`
--
-- The hash is created with the second holder and removed with the payload, so a payload without one has only ever had one holder.

local bulk = require('common').bulk
local push = require('common').push
local key_for = require('keys')

local byte = string.byte
local min = math.min
local sub = string.sub

-- A flag of an entry.
local SHARED = 4
-- The position of the flags in the entries of every kind of index.
local FLAGS_AT = 31
local ALL = ''

local function of_queue(queue)
    return { key = queue, topic = redis.call('HGET', queue, 't') }
end

-- The topic's log, or one of its snapshots.
local function of_topic(topic, snapshot)
    return { key = topic, topic = topic, name = 't' .. (snapshot or '') }
end

-- A queue's name is its generation ID, in hexadecimal.
local function name_of(holder)
    return holder.name or string.match(holder.key, '^.*:(%x+)$')
end

local function is_shared(e)
    return e.flags % (2 * SHARED) >= SHARED
end

local function entry_of(text)
    return { payload = sub(text, 1, 8), flags = byte(text, FLAGS_AT) or 0 }
end

-- An entry as an item of a seek's lists. That of a private payload is its ID alone.
local function to_item(e)
    return is_shared(e) and e.payload .. 's' or e.payload
end

local function from_item(item)
    return { payload = sub(item, 1, 8), flags = #item > 8 and SHARED or 0 }
end

local function key(holder, e)
    if is_shared(e) then return key_for.shared_payload(holder.topic, e.payload) end
    return key_for.payload(holder.key, e.payload)
end

local function is_held(holder, e)
    if redis.call('EXISTS', key(holder, e)) == 0 then return false end
    if not is_shared(e) then return true end

    local holders = key_for.payload_holders(holder.topic, e.payload)
    return redis.call('EXISTS', holders) == 0 or redis.call('HEXISTS', holders, name_of(holder)) == 1
end

-- The same for an entry that a seek imports. `refer` always creates the hash, so without one a failover has lost the reference.
local function is_imported(q, e)
    if not is_shared(e) then return is_held(q, e) end
    return is_held(q, e) and redis.call('EXISTS', key_for.payload_holders(q.topic, e.payload)) == 1
end

-- Removes a payload that a transaction has stored under a queue or topic, and that its call does not use.
local function discard(base, id)
    redis.call('UNLINK', key_for.payload(base, id))
end

-- Makes such a payload the private one of a queue's entry.
local function copy(base, id, q, e, may_move)
    redis.call(may_move and 'RENAME' or 'COPY', key_for.payload(base, id), key(q, e))
end

-- Makes the payload that a transaction has stored under a topic a shared one of these holders. It changes its key, so that a
-- repeated transaction can discard its own.
local function share(topic, e, holders)
    e.flags = bit.bor(e.flags, SHARED)
    redis.call('RENAME', key_for.payload(topic, e.payload), key_for.shared_payload(topic, e.payload))
    if #holders == 1 then return end

    local fields
    for at = 1, #holders do fields = push(fields, name_of(holders[at]), ALL) end
    bulk('HSET', key_for.payload_holders(topic, e.payload), fields)
end

-- A restore sends a shared payload to each of its holders. This replaces the holder's copy with a reference.
local function merge(holder, e)
    if not is_shared(e) then return end

    redis.call('RENAME', key_for.payload(holder.key, e.payload), key(holder, e))
    redis.call('HSET', key_for.payload_holders(holder.topic, e.payload), name_of(holder), ALL)
end

-- Adds a holder to the shared payload of an entry of `source`. Returns false if that is gone, may have been compacted, or already
-- has this holder.
local function refer(holder, e, source)
    if redis.call('EXISTS', key(source, e)) == 0 then return false end

    local holders = key_for.payload_holders(source.topic, e.payload)
    if redis.call('EXISTS', holders) == 0 then redis.call('HSET', holders, name_of(source), ALL) end
    if redis.call('HGET', holders, name_of(source)) ~= ALL then return false end

    -- Removes the mark of a repair, which may already have searched the new holder's index.
    redis.call('PERSIST', key(source, e))
    return redis.call('HSETNX', holders, name_of(holder), ALL) == 1
end

-- Removes a holder from a shared payload, and returns whether it was the last.
local function leave(topic, name, e)
    local holders = key_for.payload_holders(topic, e.payload)
    local count = redis.call('HLEN', holders)
    return count == 0 or redis.call('HDEL', holders, name) == count
end

-- Ends a holder's use of the payloads of some entries. Repeating it has no effect.
local function release(holder, entries)
    local name, unused = name_of(holder), nil
    for at = 1, #entries do
        local e = entries[at]
        if not is_shared(e) or (holder.topic and leave(holder.topic, name, e)) then unused = push(unused, key(holder, e)) end
    end
    if not unused then return end

    for from = 1, #unused, 1000 do redis.call('UNLINK', unpack(unused, from, min(from + 999, #unused))) end
end

-- Removes rows of `XRANGE` from a holder's index, and releases their payloads.
local function remove_rows(holder, index, rows)
    local ids = {}
    local entries = {}
    for at, row in ipairs(rows) do
        ids[at] = row[1]
        entries[at] = entry_of(row[2][2])
    end

    bulk('XDEL', index, ids)
    release(holder, entries)
end

-- Returns what each other holder needs of a payload, and what this queue has declared. Returns nil if the topic's log holds it.
local function read_needs(q, e)
    if not is_shared(e) then return {}, ALL end

    local holders = key_for.payload_holders(q.topic, e.payload)
    if redis.call('HEXISTS', holders, of_topic(q.topic).name) == 1 then return nil end

    local fields = redis.call('HGETALL', holders)
    local name = name_of(q)
    local others = {}
    local own = ALL
    for at = 1, #fields, 2 do
        if fields[at] == name then own = fields[at + 1] else others[#others + 1] = fields[at + 1] end
    end
    return others, own
end

-- Allows the other holders of a payload to compact it to a packed set of messages, as far as this queue is concerned.
local function declare_need(q, e, set)
    redis.call('HSET', key_for.payload_holders(q.topic, e.payload), name_of(q), set)
end

return {
    ALL = ALL,
    SHARED = SHARED,
    copy = copy,
    declare_need = declare_need,
    discard = discard,
    entry_of = entry_of,
    from_item = from_item,
    is_held = is_held,
    is_imported = is_imported,
    is_shared = is_shared,
    key = key,
    merge = merge,
    of_queue = of_queue,
    of_topic = of_topic,
    read_needs = read_needs,
    refer = refer,
    release = release,
    remove_rows = remove_rows,
    share = share,
    to_item = to_item,
}
