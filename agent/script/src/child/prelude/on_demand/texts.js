// Checks a declared text for secrets, and for accidents like [object Object].
"use strict";

(function ({ native, loaded }) {
  /** Returns the text, or a list of its texts and secrets. */
  function declared(text, path) {
    // Allow such a text if it appears literally in the script.
    const converted = text.match(/\[object [A-Z]\w*\]/g)?.find((found) => !native.is_in_source(found));
    if (converted) throw new TypeError(`\`${path}\` has the text ${converted}, because an object was put into a text${converted === "[object Promise]" ? ": is an `await` missing?" : ""}`);
    if (!native.has_mark(text)) return text;
    const whole = loaded.secrets.whole(text);
    if (whole) return whole;
    if (/^(env|files|logs\.headers)\./.test(path)) return loaded.secrets.parts_of(`\`${path}\``, text, false);
    const way = path.startsWith("command.") ? ': make the secret an argument of its own, or put it into `env` and write "$NAME" in a command for a shell' : "";
    throw new TypeError(`\`${path}\` has a secret inside a text, which works only in \`env\`, \`files\` and fetch()${way}`);
  }

  return { declared };
});
