// The module "node:child_process": run(), under the names of Node.
"use strict";

(function ({ known, run }) {
  async function execFile(program, ...rest) {
    const [args, options = {}] = Array.isArray(rest[0]) ? rest : [[], rest[0]];
    const { cwd, env, shell, timeout, encoding = "utf8" } = known("a child process", options, ["cwd", "env", "shell", "timeout", "encoding", "maxBuffer", "windowsHide"]);
    if (!/^utf-?8$/i.test(encoding)) throw new TypeError("the output of a child process is always a text in UTF-8");
    const line = [program, ...args].join(" ");
    const command = shell ? [shell === true ? "/bin/sh" : shell, ["-c", line]] : [program, args];
    const { status, signal, stdout, stderr } = await run(...command, { cwd, env, timeout: timeout || undefined });
    if (status === 0) return { stdout, stderr };
    throw Object.assign(new Error(`Command failed: ${line}\n${stderr}`), { code: status, signal, stdout, stderr });
  }

  function with_callback(promised) {
    function start(...args) {
      if (typeof args.at(-1) !== "function") throw new TypeError("a child process has no streams or events: pass a callback, use promisify(), or call run()");
      const done = args.pop();
      promised(...args).then(
        ({ stdout, stderr }) => done(null, stdout, stderr),
        (error) => done(error, error.stdout ?? "", error.stderr ?? ""),
      );
    }
    return Object.assign(start, { [Symbol.for("nodejs.util.promisify.custom")]: promised });
  }

  return { execFile: with_callback(execFile), exec: with_callback((command, options) => execFile(command, { ...options, shell: options?.shell || true })) };
});
