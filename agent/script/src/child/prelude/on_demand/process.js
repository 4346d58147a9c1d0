// The global `process`. It tells no more about the machine than `ENV` does.
"use strict";

(function ({ native, console, lacks, need, warn }) {
  const env = new Proxy(native.env(), {
    get(variables, name) {
      if (native.mode() !== "client" && !(name in variables) && /^[A-Z\d_]+$/.test(String(name)))
        warn(`process.env.${name} is not set: cluster.js has the variables of discod; for yours, write \`import { ${name} } from "disco/env"\``);
      return variables[name];
    },
  });

  function hrtime([seconds, nanoseconds] = [0, 0]) {
    const passed = Math.round(native.now() * 1e6) - seconds * 1e9 - nanoseconds;
    return [Math.floor(passed / 1e9), passed % 1e9];
  }
  hrtime.bigint = () => BigInt(Math.round(native.now() * 1e6));

  const output = (level) => ({
    write(text) {
      console[level](String(text).replace(/\n$/, ""));
      return true;
    },
  });

  const process = {
    env,
    hrtime,
    argv: [],
    // Libraries look here to find out whether all of Node is there.
    versions: {},
    stdout: output("log"),
    stderr: output("error"),
    uptime: () => native.now() / 1000,
    nextTick: (body, ...args) => need("runtime").queueMicrotask(() => body(...args)),
    emitWarning: (warning) => warn(String(warning)),
    on(event) {
      warn(`process.on("${event}") has no effect: the failure of a hook is the event script.failed`);
      return process;
    },
    exit(code = 0) {
      throw new Error(`process.exit(${code}): to end a hook, return from it or throw an error`);
    },
    set exitCode(code) {
      if (code) throw new Error(`process.exitCode is ${code}`);
    },
  };

  lacks(process, "process", ["arch", "cwd", "memoryUsage", "pid", "platform", "version"], "for facts about machines, call cluster.usage() or run()");

  return { process };
});
