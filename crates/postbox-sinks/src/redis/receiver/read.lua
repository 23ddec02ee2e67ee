-- Replies like XINFO STREAM FULL followed by XRANGE, but bounds the size of the reply, which no command of Redis can.
local key = KEYS[1]
local group_name = ARGV[1]
local from = ARGV[2]
local count_max = tonumber(ARGV[3])
local batch_bytes = tonumber(ARGV[4])
local entry_bytes_max = tonumber(ARGV[5])
local may_omit_state = ARGV[6] == '1'

-- Whether the group is at the last entry that was read, and trimming has not reached that entry.
local function is_undisturbed()
  local last = string.sub(from, 2)
  for _, group in ipairs(redis.call('XINFO', 'GROUPS', key)) do
    if group[2] == group_name and group[8] == last then
      return #redis.call('XRANGE', key, last, last) == 1
    end
  end
  return false
end

-- XINFO STREAM copies the first entry, which may be large, so most reads leave it out.
local info = {}
if not (may_omit_state and is_undisturbed()) then
  info = redis.call('XINFO', 'STREAM', key, 'FULL', 'COUNT', 1)
end

-- Keeps only the first entry's id, and only our group.
for n = 1, #info, 2 do
  local value = info[n + 1]
  if info[n] == 'entries' and value[1] then
    value[1][2] = {}
  elseif info[n] == 'groups' then
    info[n + 1] = {}
    for _, group in ipairs(value) do
      if group[2] == group_name then
        info[n + 1] = { group }
      end
    end
  end
end

-- The script holds all entries of a step, so steps are short, and grow only over small entries.
local entries = {}
local count = 0
local bytes = 0
local step = 1
while count < count_max do
  local found = redis.call('XRANGE', key, from, '+', 'COUNT', math.min(step, count_max - count))
  if #found == 0 then
    break
  end

  step = math.min(step * 2, 16)
  for _, entry in ipairs(found) do
    local fields = entry[2]
    local size = 0
    for n = 1, #fields do
      size = size + #fields[n]
    end

    if size > entry_bytes_max then
      entry[2] = { string.format('%d', size) }
    elseif size > 65536 then
      step = 1
    end

    count = count + 1
    entries[count] = entry
    bytes = bytes + size
    if bytes >= batch_bytes then
      return { info, entries }
    end
  end
  from = '(' .. entries[count][1]
end
return { info, entries }
