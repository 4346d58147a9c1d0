// parseArgs() of "node:util".
"use strict";

(function () {
  const refusal = (code, message) => Object.assign(new TypeError(message), { code: `ERR_PARSE_ARGS_${code}` });

  /** The options in one argument, like `--tail=5` or `-vn5`. */
  function options_in(word, options) {
    const long = /^--([^][^=]*)(?:=([^]*))?$/.exec(word);
    if (long) return [{ name: long[1], rawName: `--${long[1]}`, value: long[2] }];
    const name = Object.keys(options).find((key) => options[key].short === word[1]) ?? word[1];
    const [rawName, rest] = [word.slice(0, 2), word.slice(2)];
    if (rest === "" || options[name]?.type === "string") return [{ name, rawName, value: rest || undefined }];
    return [{ name, rawName }, ...options_in(`-${rest}`, options)];
  }

  function tokens_of(args, options) {
    const tokens = [];
    let has_ended = false;
    for (let index = 0; index < args.length; index++) {
      if (has_ended || !/^-./.test(args[index])) {
        tokens.push({ kind: "positional", index, value: args[index] });
      } else if (args[index] === "--") {
        tokens.push({ kind: "option-terminator", index });
        has_ended = true;
      } else {
        for (const { name, rawName, value } of options_in(args[index], options)) {
          const token = { kind: "option", name, rawName, index, value, inlineValue: value === undefined ? undefined : true };
          if (value === undefined && options[name]?.type === "string" && index + 1 < args.length) {
            index += 1;
            Object.assign(token, { value: args[index], inlineValue: false });
          }
          tokens.push(token);
        }
      }
    }
    return tokens;
  }

  function check({ rawName, value, inlineValue }, type) {
    if (type === undefined) throw refusal("UNKNOWN_OPTION", `Unknown option '${rawName}'`);
    if (type === "string" && value === undefined) throw refusal("INVALID_OPTION_VALUE", `Option '${rawName} <value>' argument missing`);
    if (type === "boolean" && value !== undefined) throw refusal("INVALID_OPTION_VALUE", `Option '${rawName}' does not take an argument`);
    if (!inlineValue && /^-./.test(value)) throw refusal("INVALID_OPTION_VALUE", `Option '${rawName}' argument is ambiguous.`);
  }

  function parseArgs({ args, options = {}, strict = true, allowPositionals = !strict, allowNegative, tokens: wants_tokens } = {}) {
    if (!Array.isArray(args)) throw new TypeError("parseArgs() needs the list `args`, because a script has no command line");
    for (const [name, { type }] of Object.entries(options))
      if (type !== "string" && type !== "boolean") throw new TypeError(`the type of the option \`${name}\` must be "string" or "boolean"`);
    const [values, positionals, tokens] = [Object.create(null), [], tokens_of(args, options)];
    for (const token of tokens) {
      if (token.kind === "positional") {
        if (!allowPositionals) throw refusal("UNEXPECTED_POSITIONAL", `Unexpected argument '${token.value}'. This command does not take positional arguments`);
        positionals.push(token.value);
      } else if (token.kind === "option") {
        const is_negative = allowNegative && token.name.startsWith("no-") && token.value === undefined;
        if (is_negative) token.name = token.name.slice(3);
        if (strict) check(token, options[token.name]?.type);
        const value = token.value ?? !is_negative;
        values[token.name] = options[token.name]?.multiple ? [...(values[token.name] ?? []), value] : value;
      }
    }
    for (const [name, option] of Object.entries(options)) if (option.default !== undefined) values[name] ??= option.default;
    return wants_tokens ? { values, positionals, tokens } : { values, positionals };
  }

  return { parseArgs };
});
