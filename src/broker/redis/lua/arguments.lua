-- Declares functions with named arguments.
--
-- A declaration lists the fields of the function's request type in calls/*.rs, in the same order. Each is `name` for a string,
-- or `name:TYPE`:
--   number    nil for `None`
--   boolean
--   optional  a string, or nil for `None`
--   list      all remaining arguments
-- The last can also be `{ name, field, field... }`, which reads the remaining arguments as a list of records.
--
-- A function returns the values of its response type as a list, with false for `None`. It returns nothing for `()`.

local hex = require('common').hex
local push = require('common').push
local open_at = require('queue').open_at

local sub = string.sub

local TYPES = { [''] = true, number = true, boolean = true, optional = true }

local function parse(declaration, first)
    -- Every call reuses `values`, because growing a new table costs more than reading the arguments.
    local fields = { values = {} }
    for at = first, #declaration do
        if fields.list then error('the list ' .. fields.list .. ' must be the last argument') end

        local field = declaration[at]
        if type(field) == 'table' then
            fields.list = field[1]
            fields.record = parse(field, 2)
        else
            local name, kind = string.match(field, '^([%w_]+):?(.*)')
            if kind == 'list' then
                fields.list = name
            else
                if not TYPES[kind] then error('unknown type in ' .. field) end
                fields[#fields + 1] = { name = name, kind = kind }
            end
        end
    end
    return fields
end

local function read_fields(fields, args, offset, into)
    for at = 1, #fields do
        local field = fields[at]
        local kind, value = field.kind, args[offset + at]
        if kind == 'boolean' then
            value = value == '1'
        elseif kind ~= '' and value == '' then
            value = nil
        elseif kind == 'number' then
            -- Arithmetic parses the text once, and `tonumber` twice.
            value = value == '0' and 0 or value + 0
        end
        into[field.name] = value
    end
    return into
end

-- The executor sends a header before the declared arguments.
local function read_request(fields, args)
    local request = read_fields(fields, args, 1, fields.values)
    request.header = args[1]
    if not fields.list then return request end

    local list
    local record = fields.record
    for at = #fields + 2, #args, record and #record or 1 do
        list = push(list, record and read_fields(record, args, at - 1, list and {} or record.values) or args[at])
    end
    request[fields.list] = list or {}
    return request
end

-- The ID of the calling node, in hexadecimal.
local function caller(request)
    return hex(sub(request.header, 9, 12))
end

-- `run` gets the first key, the request and all keys.
local function on_key(declaration, run)
    local fields = parse(declaration, 1)
    return function(keys, args)
        local request = read_request(fields, args)
        local response = run(keys[1], request, keys)

        -- A list can hold megabytes.
        if fields.list then request[fields.list] = nil end
        return response or {}
    end
end

-- `run` gets the open queue and the request. If it changes the queue, it must end with `respond`.
local function on_queue(declaration, run)
    return on_key(declaration, function(key, request)
        local q, err = open_at(key, request.header)
        if not q then return err end
        return run(q, request)
    end)
end

return {
    caller = caller,
    on_key = on_key,
    on_queue = on_queue,
}
