-- The sessions of each subscriber client, and the transfer of leases between them.
--
-- A session's name has no room for its client, so a hash lists them. A field is a client's tag. Its value lists the client's
-- latest sessions, each as the time until which it can be replaced and its name.

local on_queue = require('arguments').on_queue
local text_of = require('common').text_of
local key_for = require('keys')
local respond = require('notify').respond
local may_be_spared = require('outages').may_be_spared
local payloads = require('payloads')
local get_chunk = require('queue').get_chunk
local get_numbered = require('queue').get_numbered
local report_ended = require('queue').report_ended
local join = require('sets').join
local pack_set = require('sets').pack_set
local advance = require('time').advance
local is_read = require('unread').is_read

local concat = table.concat
local find = string.find
local max = math.max
local min = math.min

local functions = {}

-- The .NET library opens the most streams, one for each CPU.
local MAX_SESSIONS = 256
local SESSION = '<I8c8'

-- The number in a session's name, which is the low half of its ID.
local function number_of(name)
    return (struct.unpack('<I4', name, 5))
end

-- The sessions of a field's value that can still be replaced.
local function read_sessions(q, text)
    local sessions = {}
    for at = 1, #text, 16 do
        local needed_until, name = struct.unpack(SESSION, text, at)
        if needed_until > q.now then sessions[#sessions + 1] = { needed_until = needed_until, name = name } end
    end
    return sessions
end

local function read_client(q, tag)
    return read_sessions(q, redis.call('HGET', key_for.clients(q.key), text_of(tag)) or '')
end

local function write_client(q, tag, sessions)
    local texts = {}
    for at = max(#sessions - MAX_SESSIONS + 1, 1), #sessions do
        texts[#texts + 1] = struct.pack(SESSION, sessions[at].needed_until, sessions[at].name)
    end
    redis.call('HSET', key_for.clients(q.key), text_of(tag), concat(texts))
end

-- Removes the session that has this number from the list, and returns its name.
local function take_name(sessions, number)
    for at, session in ipairs(sessions) do
        if number_of(session.name) == number then return table.remove(sessions, at).name end
    end
end

-- Each new client examines several others, so most of the fields are always in use.
local function remove_some_expired(q)
    local sample = redis.call('HRANDFIELD', key_for.clients(q.key), '4', 'WITHVALUES')
    for at = 1, #sample, 2 do
        if not read_sessions(q, sample[at + 1])[1] then redis.call('HDEL', key_for.clients(q.key), sample[at]) end
    end
end

-- Calls `visit` with the number and the stored form of each chunk that has leases, until it returns true. Searching those bytes
-- for a name costs far less than decoding every chunk.
local function each_leased_chunk(q, visit)
    local list = redis.call('ZRANGE', key_for.deadlines(q.key), '0', '-1')
    for at = 1, #list do list[at] = tonumber(list[at]) end

    for from = 1, #list, 1000 do
        for at, text in ipairs(get_numbered(key_for.chunks(q.key), list, from, min(from + 999, #list))) do
            if text and visit(list[from + at - 1], text) then return end
        end
    end
end

local function holds_read(q, chunk, name)
    for _, lease in ipairs(chunk.leases) do
        if lease.session == name and is_read(lease) and (lease.deadline > q.now or may_be_spared(q, lease)) then return true end
    end
    return false
end

-- The numbers of those of the sessions that hold read messages.
local function with_read_messages(q, sessions)
    local numbers, wanted = {}, {}
    for _, session in ipairs(sessions) do wanted[session.name] = true end
    if not next(wanted) then return numbers end

    each_leased_chunk(q, function(c, text)
        for name in pairs(wanted) do
            if find(text, name, 1, true) and holds_read(q, get_chunk(q, c), name) then
                numbers[#numbers + 1] = number_of(name)
                wanted[name] = nil
            end
        end
        return not next(wanted)
    end)
    return numbers
end

functions.landline_join_client = on_queue({
    'client:number', 'session', 'duration_ms:number', 'is_empty:boolean',
}, function(q, request)
    local own = { needed_until = q.now + request.duration_ms, name = request.session }
    if request.client == 0 then return respond(q, false, with_read_messages(q, { own })) end

    local sessions = read_client(q, request.client)
    take_name(sessions, number_of(own.name))
    local numbers = request.is_empty and with_read_messages(q, sessions)
    sessions[#sessions + 1] = own
    numbers = numbers or with_read_messages(q, sessions)

    remove_some_expired(q)
    write_client(q, request.client, sessions)

    local key = key_for.clients(q.key)
    if redis.call('PTTL', key) < request.duration_ms then redis.call('PEXPIRE', key, text_of(request.duration_ms)) end
    return respond(q, false, numbers)
end)

-- Gives the chunk's read messages of the session `from` to `to`. Returns all messages that `to` then has, by lease number.
local function move_leases(q, c, chunk, from, to)
    local held = {}
    for _, lease in ipairs(chunk.leases) do
        if lease.session == from and is_read(lease) then
            report_ended(q, c, lease, lease.set)
            lease.session, lease.text = to, nil
            chunk.dirty = true
        end
        if lease.session == to then held[lease.lease] = held[lease.lease] and join(held[lease.lease], lease.set) or lease.set end
    end
    return held
end

functions.landline_transfer = on_queue({ 'client:number', 'from:number', 'to' }, function(q, request)
    advance(q)
    local sessions = read_client(q, request.client)
    local from = take_name(sessions, request.from)
    if from then write_client(q, request.client, sessions) end

    -- The call that is repeated after a lost response finds the leases under the new name.
    local transferred = {}
    each_leased_chunk(q, function(c, text)
        local chunk = find(text, from or request.to, 1, true) and get_chunk(q, c)
        for number, set in pairs(chunk and move_leases(q, c, chunk, from, request.to) or {}) do
            local ends = redis.call('GETRANGE', payloads.key(q, chunk), '0', text_of(set.hi * 4 + 3))
            for _, value in ipairs({ c, number, pack_set(set), ends }) do transferred[#transferred + 1] = value end
        end
    end)
    return respond(q, false, transferred)
end)

return { functions = functions }
