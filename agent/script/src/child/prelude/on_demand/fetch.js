// fetch(), as the Fetch standard has it. fetch.rs makes the request.
"use strict";

(function ({ native, duration, is_secret, loaded, need, not_in_client, warn }) {
  const OPTIONS = ["method", "headers", "body", "signal", "redirect", "timeout"];
  /** These concern a browser's cache, cookies and pages, so they have no effect in Node either. */
  const OF_BROWSERS = ["cache", "credentials", "duplex", "keepalive", "mode", "priority", "window"];
  /** Node's names for the errors of a connection, by their numbers on Linux. */
  const CODES = { 101: "ENETUNREACH", 104: "ECONNRESET", 110: "ETIMEDOUT", 111: "ECONNREFUSED", 113: "EHOSTUNREACH" };
  const joins = (value) => is_secret(value) || (Array.isArray(value) && value.some(is_secret));
  const is_unfilled = (part) => typeof part === "string" && /\[object Object\]|%5Bobject|:\{"secret":"/.test(part);

  /** A text as a list of texts and secrets. */
  function parts_of(what, value, in_url) {
    return (joins(value) ? [value].flat() : [value]).flatMap((part) => {
      if (!is_secret(part)) return loaded.secrets?.parts_of(what, String(part), in_url) ?? [String(part)];
      not_in_client("secret()");
      return [{ secret: part.secret }];
    });
  }

  /** The header `accept-encoding` without the codings that fetch.rs cannot unpack. */
  function unpackable(codings) {
    const kept = codings.split(",").filter((coding) => ["gzip", "deflate", "identity"].includes(coding.split(";")[0].trim().toLowerCase()));
    return kept.join(",").trim() || "identity";
  }

  function headers_of(given) {
    const pairs = given?.[Symbol.iterator] ? [...given] : Object.entries(given ?? {});
    return pairs.map(([name, value]) => {
      const parts = parts_of(`the header \`${name}\``, value, false);
      if (parts.some((part) => typeof part === "string" && part.includes("[object Object]"))) throw new TypeError(`the header \`${name}\` has an object in its text`);
      if (String(name).toLowerCase() === "accept-encoding") return ["accept-encoding", [unpackable(parts.join(""))]];
      return [String(name).toLowerCase(), parts];
    });
  }

  /** Adds the body, and returns its type. */
  function add_body(request, body) {
    const blob = loaded.forms?.unpacked(body);
    if (blob) {
      add_body(request, blob.content);
      return blob.type;
    }
    if (body instanceof ArrayBuffer || ArrayBuffer.isView(body)) {
      request.bytes = need("web").to_base64(need("encoding").bytes_of("the body", body));
      return undefined;
    }
    const bytes = loaded.secrets?.SecretBytes.text_of(body);
    const is_object = bytes === undefined && typeof body === "object" && !joins(body) && /^\[object \w+\]$/.test(body);
    if (is_object && !native.converts_values) throw new TypeError(`the body of fetch() would be the text ${body}: write JSON.stringify(body)`);
    request.body = parts_of("the body", bytes ?? body, true);
    if (bytes !== undefined) return undefined;
    return loaded.url && body instanceof loaded.url.URLSearchParams ? "application/x-www-form-urlencoded;charset=UTF-8" : "text/plain;charset=UTF-8";
  }

  async function fetch(url, given) {
    if (given !== undefined && typeof given !== "object") throw new TypeError(`fetch() needs an object with ${OPTIONS.join(", ")}`);
    for (const name of Object.keys(given ?? {}))
      if (!OPTIONS.includes(name) && !OF_BROWSERS.includes(name)) warn(`fetch() ignores the option \`${name}\` (valid options: ${OPTIONS.join(", ")})`);
    const is_request = loaded.request && url instanceof loaded.request.Request;
    const { method = "GET", headers, body, signal, redirect = "follow", timeout } = is_request ? loaded.request.options_of(url, given) : (given ?? {});
    if (!["follow", "manual", "error"].includes(redirect)) throw new TypeError('`redirect` must be "follow", "manual" or "error"');
    const request = { url: parts_of("the URL", is_request ? url.url : url, true), method: String(method ?? "GET").toUpperCase(), headers: headers_of(headers), redirect };
    const type = body === undefined || body === null ? undefined : add_body(request, body);
    if (type && !request.headers.some(([name]) => name === "content-type")) request.headers.push(["content-type", [type]]);
    if (native.converts_values && [...request.url, ...(request.body ?? [])].some(is_unfilled))
      warn("fetch() sends a placeholder for a secret or an object, as earlier releases did; to send a secret's value, run `disco upgrade --finish` and apply again");
    if (timeout !== undefined) request.timeout_ms = duration("`timeout`", timeout);
    if (signal && !(signal instanceof need("abort").AbortSignal)) throw new TypeError("`signal` must be an AbortSignal");
    signal?.throwIfAborted();
    // Made now, while the caller's line is on the stack.
    const failure = new TypeError();
    const answer = native.fetch(JSON.stringify(request));
    const abort = () => native.cancel(answer);
    signal?.addEventListener("abort", abort);
    try {
      const found = await answer;
      return need("response").received(found);
    } catch (reason) {
      signal?.throwIfAborted();
      failure.message = String(reason);
      failure.cause = Object.assign(new Error(reason), { code: CODES[/\(os error (\d+)\)$/.exec(reason)?.[1]] });
      throw failure;
    } finally {
      signal?.removeEventListener("abort", abort);
    }
  }

  return { fetch, parts_of };
});
