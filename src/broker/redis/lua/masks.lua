-- Masks: the messages of an index entry that count as acknowledged, although no chunk says so.

local text_of = require('common').text_of
local key_for = require('keys')
local join = require('sets').join
local pack_set = require('sets').pack_set
local size_of = require('sets').size_of
local split = require('sets').split
local unpack_set = require('sets').unpack_set

local max = math.max

-- Notes that messages of entry `c` count as acknowledged: '*' for all, or a packed set; in `:gm` for good, in `:mk` until a
-- seek.
local function put_mask(q, mask_key, c, text)
    redis.call('HSET', mask_key(q.key), text_of(c), text)
    q.masked = max(q.masked, c)
end

local function read_mask(text)
    if text == '*' then return { lo = 0, hi = 65534, count = 65535 } end
    return (unpack_set(text, 1))
end

-- Adds to a mask what `text` names, '*' or a packed set.
local function add_mask(q, mask_key, c, text)
    local before = redis.call('HGET', mask_key(q.key), text_of(c))
    if before and before ~= '*' and text ~= '*' then text = pack_set(join(read_mask(before), read_mask(text))) end
    put_mask(q, mask_key, c, before == '*' and before or text)
end

-- The messages of an entry that no seek of this queue can restore from it, if there are any.
local function gone_of(q, c)
    local text = c <= q.masked and redis.call('HGET', key_for.gone(q.key), text_of(c))
    return text and read_mask(text)
end

-- Messages of an entry from the cursor on that count as acknowledged: for good, or since the last seek.
local function mask_of(q, c)
    if c > q.masked then return nil end
    local gone, set_aside = redis.call('HGET', key_for.gone(q.key), text_of(c)), redis.call('HGET', key_for.set_aside(q.key),
        text_of(c))
    if not gone and not set_aside then return nil end
    if gone == '*' or set_aside == '*' then return read_mask('*') end
    if gone and set_aside then return join(read_mask(gone), read_mask(set_aside)) end
    return read_mask(gone or set_aside)
end

-- How many of an entry's messages are unacknowledged where nothing but a mask is known.
local function unmasked(e, mask)
    if not mask then return e.n end
    local gone = split({ lo = 0, hi = e.n - 1, count = e.n }, mask)
    return e.n - (gone and size_of(gone) or 0)
end

return {
    add_mask = add_mask,
    gone_of = gone_of,
    mask_of = mask_of,
    put_mask = put_mask,
    read_mask = read_mask,
    unmasked = unmasked,
}
