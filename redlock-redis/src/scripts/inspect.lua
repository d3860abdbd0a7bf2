local value, remaining = get(KEYS[1])
return type(value) == 'string' and {value, remaining} or value
