-- Tells which acks would overtake an earlier message of their ordering key.

local on_queue = require('arguments').on_queue
local INFINITE = require('common').INFINITE
local respond = require('notify').respond
local first_in_line = require('ordering').first_in_line
local get_key = require('ordering').get_key
local EARLY_ACKS = require('queue').EARLY_ACKS
local get_chunk = require('queue').get_chunk
local key_of = require('queue').key_of
local each = require('sets').each
local has = require('sets').has
local advance = require('time').advance

local min = math.min

local functions = {}

local function is_leased(chunk, number, index)
    for _, lease in ipairs(chunk and chunk.leases or {}) do
        if lease.lease == number and has(lease.set, index) then return lease.session ~= EARLY_ACKS end
    end
    return false
end

-- Returns, for each of the ordering keys, the first sequence that is in flight or queued and is not in `acked`.
local function first_unacked(q, ordering_keys, acked)
    local first, chunks = {}, {}
    for k in pairs(ordering_keys) do
        local key = get_key(q, k)
        first[k] = key.line > 0 and first_in_line(q, k) or INFINITE
        for at = 1, #key.out, 2 do chunks[key.out[at]] = get_chunk(q, key.out[at]) end
    end
    for c, chunk in pairs(chunks) do
        for _, lease in ipairs(chunk.leases) do
            each(lease.set, function(index)
                local k = key_of(q, chunk, index)
                if first[k] and not acked[c + index] then first[k] = min(first[k], c + index) end
            end)
        end
    end
    return first
end

-- Returns one letter per token: D if it is in order, R if an earlier message is unacknowledged, I if its lease is over.
functions.landline_ack_order = on_queue({ 'tokens:list' }, function(q, request)
    advance(q)

    local letters, keyed, ordering_keys, acked = {}, {}, {}, {}
    for at, token in ipairs(request.tokens) do
        local c, number, index = struct.unpack('<I8I8I2', token)
        local chunk = get_chunk(q, c)
        local is_valid = is_leased(chunk, number, index)
        local k = is_valid and key_of(q, chunk, index)
        letters[at] = is_valid and 'D' or 'I'
        if k then keyed[at], ordering_keys[k], acked[c + index] = { key = k, sequence = c + index }, true, true end
    end

    local first = first_unacked(q, ordering_keys, acked)
    for at, message in pairs(keyed) do
        if first[message.key] < message.sequence then letters[at] = 'R' end
    end
    return respond(q, false, letters)
end)

return { functions = functions }
