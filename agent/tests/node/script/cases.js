// Runs under Node and under Disco, and must give the same answers. like_node.rs has the server.

import assert from "node:assert/strict";
import { exec, execFile } from "node:child_process";
import nodeCrypto, { createHash, createHmac, X509Certificate } from "node:crypto";
import EventEmitter, { on, once } from "node:events";
import querystring from "node:querystring";
import { setInterval as ticks, setTimeout as sleep } from "node:timers/promises";
import { domainToASCII, fileURLToPath, pathToFileURL, URL as NodeURL } from "node:url";
import { format, inspect, isDeepStrictEqual, parseArgs, promisify } from "node:util";
import zlib from "node:zlib";
import paths from "path";

const hex = (buffer) => Array.from(new Uint8Array(buffer), (byte) => byte.toString(16).padStart(2, "0")).join("");
const utf8 = (text) => new TextEncoder().encode(text);
const fields = (url) => ["href", "origin", "protocol", "username", "password", "host", "hostname", "port", "pathname", "search", "hash"].map((name) => url[name]);
const each = (values, answer) => values.map((value) => () => answer(value));
const winter = new Date("2027-01-15T03:30:09Z");
const summer = new Date("2027-07-04T13:05:00Z");
const hmacKey = (hash, usages) => crypto.subtle.importKey("raw", utf8("key"), { name: "HMAC", hash }, false, usages);

const urls = [
  ...each(["Example.COM", "Bücher.example", "日本語。jp", "пример.рф", "a b"], domainToASCII),
  ...each(["file:///a%20b/c", "file:///a%2Fb", "http://a/b"], fileURLToPath),
  ...each(["/a b/../ü#?%", "/a/"], pathToFileURL),
  ...each(
    ["postgres://app:p%40ss@db:5432/app?ssl=1", "HTTP://Example.ORG:80/a/../b c?q=ü \"x\"#top", "http://[::1]:8080", "mailto:a@b", "http://0x7f.1/", "nothing", "http://a b/"],
    (text) => [URL.canParse(text), fields(new URL(text))],
  ),
  () => new URL("../c?d", "https://example.org/a/b/").href,
  () => fields(Object.assign(new URL("http://a/"), { protocol: "https", hostname: "b", port: "x", pathname: "p q", search: "r=1", hash: "s", password: "@" })),
  () => {
    const url = new URL("http://a/?x=1&y=2&x=3");
    url.searchParams.set("x", "a b&c");
    url.searchParams.append("z", "ü!'()~*");
    const before = url.href;
    url.search = "?k=v+w%zz";
    return [before, [...url.searchParams], JSON.stringify({ url }), `${url}`];
  },
  () => {
    const params = new URLSearchParams({ b: 1, a: [2, 3], c: "" });
    params.sort();
    params.delete("c");
    return [`${params}`, params.size, params.get("none"), params.has("b", "1"), params.getAll("a"), Object.fromEntries(new URLSearchParams("?a&b==&=c"))];
  },
];

const encodings = [
  ...each(["latin1", "ISO-8859-1", "ascii", "utf-16", "utf-16be", "none"], (label) => [new TextDecoder(label).encoding, new TextDecoder(label).decode(new Uint8Array([0x61, 0x62, 0x4e, 0xe4]))]),
  () => new TextDecoder("utf-16le", { fatal: true }).decode(new Uint8Array([0x61])),
  () => {
    const decoder = new TextDecoder("utf-16le");
    return [[0xff, 0xfe, 0x61, 0, 0x3d], [0xd8, 0], [0xde]].map((bytes) => decoder.decode(new Uint8Array(bytes), { stream: true })).join("");
  },
  () => [[...utf8("aü€😀\uD800")], new TextDecoder().decode(new Uint8Array([0xef, 0xbb, 0xbf, 0x61, 0xff, 0xe2, 0x82]))],
  () => new TextDecoder("utf-8", { fatal: true }).decode(new Uint8Array([0xff])),
  () => {
    const decoder = new TextDecoder();
    return [...utf8("a€😀")].map((byte) => decoder.decode(new Uint8Array([byte]), { stream: true }));
  },
  () => [new TextDecoder().decode(utf8("abcd").subarray(1, 3)), new TextEncoder().encodeInto("a€b", new Uint8Array(3))],
  ...each(["", "a:b", "ÿ\0", "€"], btoa),
  ...each(["YTpi", " YQ ", "YQ==", "YR", "Y", "a-b_"], atob),
  ...each(["utf-8", "base64", "base64url", "hex", "latin1", "ascii", "none"], (encoding) => [Buffer.from("ü?>~a").toString(encoding), Buffer.from("fF0a-_ ü=", encoding)]),
  () => {
    const all = Buffer.concat([Buffer.from("ab"), Buffer.alloc(3, "xy"), utf8("€")]);
    return [`${all.slice(1, 4)}`, all.indexOf("yx"), all.includes(0), Buffer.byteLength("€"), Buffer.isBuffer(all), all.equals(Buffer.from(all))];
  },
  () => [Buffer.from("aba").indexOf("62", "hex"), Buffer.from("aba").lastIndexOf("a"), Buffer.alloc(4).fill("ab", 1)],
  () => Buffer.from(3),
  () => ["abc".substr(1), escape("ü"), unescape("%FC")],
];

const cryptography = [
  ...each(["SHA-1", "SHA-256", "sha-384", { name: "SHA-512" }, "MD5"], async (hash) => hex(await crypto.subtle.digest(hash, utf8("abc")))),
  ...each(["SHA-1", "SHA-256"], async (hash) => hex(await crypto.subtle.sign("HMAC", await hmacKey(hash, ["sign"]), utf8("text")))),
  async () => {
    const key = await hmacKey({ name: "SHA-512" }, ["sign", "verify"]);
    const signature = await crypto.subtle.sign({ name: "HMAC" }, key, utf8("a"));
    return Promise.all(["a", "b"].map((text) => crypto.subtle.verify("HMAC", key, signature, utf8(text))));
  },
  async () => crypto.subtle.sign("HMAC", await hmacKey("SHA-256", ["verify"]), utf8("a")),
  () => crypto.subtle.digest("SHA-256", "a text"),
  () => [/^[\da-f]{8}-[\da-f]{4}-4[\da-f]{3}-[89ab][\da-f]{3}-[\da-f]{12}$/.test(crypto.randomUUID()), new Set(crypto.getRandomValues(new Uint32Array(4))).size > 1],
  () => [createHash("sha1").update("a").update("62", "hex").digest(), createHmac("sha256", "key").update(utf8("ü")).digest("base64"), nodeCrypto.randomBytes(4).toString("hex").length],
  () => crypto.getRandomValues(new Float32Array(1)),
];

const json = [
  ...each(['{"b":1,"2":[],"a":{"1":null},"b":true}', ' "\\u00fc\\ud83d\\ude00\\n" ', "[[],{}]", "", "[1,]", "{} {}", "01", "'a'", 7, null, undefined], JSON.parse),
  ...each(["0.30000000000000004", "1.7976931348623157e308", "5e-324", "2.2250738585072011e-308", "18446744073709551615", "-9007199254740993", "4294967296"], JSON.parse),
  () => Object.is(JSON.parse("-0"), -0),
  () => ((value) => [Object.keys(value), value.admin ?? null, value instanceof Object])(JSON.parse('{"__proto__":{"admin":true}}')),
  () => JSON.parse('[{"a":1,"b":2},{"a":3,"b":4}]').map((row, place) => (place ? row : Object.assign(row, { c: delete row.a }))),
  () => JSON.parse('{"a":[1,2]}', (_, value) => (typeof value === "number" ? value * 2 : value)),
];

const runtime = [
  () => {
    const value = { at: winter, map: new Map([[1, new Set([2])]]), bytes: utf8("ab"), pattern: /a/g, error: new RangeError("no"), list: [undefined] };
    value.self = value;
    const copy = structuredClone(value);
    return [copy.self === copy, copy.map !== value.map, copy.at.toJSON(), [...copy.map.get(1)], [...copy.bytes], `${copy.pattern}`, `${copy.error}`, copy.list];
  },
  () => structuredClone({ f() {} }),
  async () => {
    const order = [];
    queueMicrotask(() => order.push("microtask"));
    await new Promise((resolve) => {
      const id = setInterval(() => order.push("tick") === 4 && resolve(clearInterval(id)), 1);
    });
    return [order, performance.now() > 0];
  },
  () => {
    const controller = new AbortController();
    const both = AbortSignal.any([controller.signal, AbortSignal.timeout(60000)]);
    const heard = [];
    both.addEventListener("abort", (event) => heard.push(event.type));
    controller.abort();
    return [heard, both.aborted, both.reason.name, both.reason.message, both.reason instanceof Error, AbortSignal.abort("why").reason];
  },
  () => {
    const headers = new Headers([["B", " 1 "], ["a", "2"], ["b", "3"], ["Set-Cookie", "x"], ["set-cookie", "y"]]);
    headers.delete("A");
    return [[...headers], headers.get("B"), headers.get("a"), headers.getSetCookie(), [...new Headers(headers).keys()]];
  },
  () => new Headers({ "a b": "c" }),
  async () => {
    const response = Response.json({ a: 1 }, { status: 404 });
    return [response.ok, [...response.headers], await response.clone().text(), await response.json(), response.bodyUsed, [...new Response("a").headers]];
  },
];

const dates = [
  ...each(
    [
      "2026-12-01T10:00:00.123456Z", "2026-12-01", "2026-12-01T10:00", "2026-12-01 10:00:00.5+02", "2026-12-01T10:00:00+0200", "2026-12-01 10:00:00 +0000 UTC",
      "Tue, 01 Dec 2026 10:00:00 GMT", "Dec  1 10:00:00 2026 GMT", "December 1, 2026 10:00 PM EST", "12/01/2026", "2026/12/1", "2026-13-01", "2026-12-01T25:00", "soon",
    ],
    (text) => [Date.parse(text), new Date(text).getTime()],
  ),
  () => {
    class Deadline extends Date {}
    return [new Deadline("Dec 1, 2026 00:00 UTC") instanceof Deadline, winter.constructor === Date, new Date(winter).getTime(), typeof Date(), Date.UTC(2026, 0)];
  },
  ...each(
    [
      {}, { hour: "numeric" }, { hour: "numeric", hour12: false }, { hour: "2-digit", minute: "2-digit", hourCycle: "h23" }, { weekday: "short" },
      { year: "numeric", month: "2-digit", day: "2-digit" }, { dateStyle: "medium", timeStyle: "short" }, { dateStyle: "full" }, { timeZoneName: "short" },
    ],
    (options) => ["America/New_York", "Asia/Kolkata", "UTC"].flatMap((timeZone) => [winter, summer].map((date) => date.toLocaleString("en-US", { timeZone, ...options }))),
  ),
  ...each(["en-US", "en-GB", "en-CA", "de-DE", "sv-SE"], (locale) =>
    ["toLocaleString", "toLocaleDateString", "toLocaleTimeString"].map((method) => summer[method](locale, { timeZone: "Europe/Berlin" })),
  ),
  () => new Intl.DateTimeFormat("en-US", { timeZone: "Asia/Tokyo", hour: "numeric", minute: "numeric", hour12: false }).formatToParts(winter),
  () => winter.toLocaleString("en-US", { timeZone: "Mars/Olympus" }),
];

const texts = [
  ...each([{}, { numeric: true }, { sensitivity: "base" }], (options) =>
    ["v1.10", "v1.9", "b", "B", "ä", "a", "A", "web-2", "web_1", "web10", "é", "z", "ß", "st", ""].sort((a, b) => a.localeCompare(b, "en", options)),
  ),
  ...each([{}, { maximumFractionDigits: 1 }, { style: "percent" }, { style: "currency", currency: "USD" }], (options) =>
    [0, 1.005, -1234567.891].map((number) => number.toLocaleString("en-US", options)),
  ),
];

const locales = [
  ...each(["en-GB", "de", "fr-FR"], (locale) =>
    [{}, { style: "percent" }, ...["EUR", "USD", "CHF", "JPY"].map((currency) => ({ style: "currency", currency }))].map((options) => (-1234.5).toLocaleString(locale, options)),
  ),
  ...each(
    [
      { notation: "compact" }, { notation: "compact", compactDisplay: "long", maximumFractionDigits: 1 }, { maximumSignificantDigits: 2 }, { signDisplay: "exceptZero" },
      { style: "unit", unit: "megabyte-per-second" }, { style: "unit", unit: "day" }, { style: "unit", unit: "hour", unitDisplay: "long" }, { style: "unit", unit: "byte", unitDisplay: "narrow" }, { style: "unit" },
    ],
    (options) => [0, 1, 0.0456, -1250, 999999, 12345678n].map(new Intl.NumberFormat("en", options).format),
  ),
  ...each(["celsius", "foot", "kilogram", "mile-per-hour", "meter-per-second", "parsec"], (unit) =>
    ["short", "long"].map((unitDisplay) => [1, 43].map(new Intl.NumberFormat("en", { style: "unit", unit, unitDisplay }).format)),
  ),
  ...each([["en"], ["en", { numeric: "auto", style: "short" }], ["en", { style: "narrow" }], ["de", { numeric: "auto" }]], (given) =>
    ["second", "hours", "day", "month"].flatMap((unit) => [-2, -1, 0, 1.5].map((count) => new Intl.RelativeTimeFormat(...given).format(count, unit))),
  ),
  ...each([["en"], ["en", { style: "short" }], ["en", { type: "unit" }], ["en-GB", { type: "disjunction" }], ["de"]], (given) => ["", "a", "ab", "abc"].map((list) => new Intl.ListFormat(...given).format(list))),
  ...each(["cardinal", "ordinal"], (type) => [0, 1, 12, 22, 103].map((count) => new Intl.PluralRules("en", { type }).select(count))),
  ...each([{ month: "long", year: "numeric" }, { weekday: "short", day: "numeric", month: "short" }, { dateStyle: "full", timeStyle: "short" }, { dateStyle: "medium" }], (options) =>
    [winter, summer].map((date) => date.toLocaleString("de-DE", { timeZone: "Europe/Berlin", ...options })),
  ),
];

const modules = [
  ...each(["", "/", "a", "/a/b.tar.gz", "../a/./../.env", "/a/b/"], (path) => [
    ...["normalize", "dirname", "basename", "parse"].map((name) => paths[name](path)),
    [paths.join("x", path), paths.resolve("/x", path), paths.relative("/a/c", `/${path}`), paths.format(paths.parse(path))],
  ]),
  () => [querystring.parse("a=1&a=b+c&d&e=%C3%BC=%"), querystring.stringify({ a: [1, "b c"], d: null }), NodeURL === URL],
  () => [format("%s: %d%% %j", "a", "1", { b: 1 }, [{ c: "d" }]), inspect({ "a-b": new Map([[1n, new Set(["it's"])]]), at: winter, deep: { a: { b: { c: 1 } } }, none: [] })],
  ...each([[{ a: [NaN] }, { a: [NaN] }], [{ a: 1 }, { a: "1" }], [winter, summer], [new Set([1, {}]), new Set([{}, 1])], [[], {}], [{}, { a: undefined }]], (pair) => isDeepStrictEqual(...pair)),
  ...each([["ok", 0], ["equal", 1, "1"], ["notEqual", 1, 2], ["deepEqual", [1], [2]], ["match", "a", /a/], ["throws", () => assert(false), /Assertion/], ["rejects", async () => {}]], ([name, ...args]) => assert[name](...args)),
  () => Promise.resolve(503).then((status) => assert.equal(status, 200)).catch(({ message, code, actual }) => [message, code, actual]),
  async () => {
    const heard = [];
    const emitter = new EventEmitter().on("a", (value) => heard.push(value)).once("a", () => heard.push("once"));
    setImmediate(() => emitter.emit("a", 1, 2));
    return [await once(emitter, "a"), emitter.emit("a", 3), emitter.emit("b"), emitter.listenerCount("a"), heard];
  },
  () => new EventEmitter().emit("error", new RangeError()),
  async () => [await sleep(1, "a"), await promisify(setTimeout)(1, "b")],
  async () => {
    const seen = [];
    for await (const value of ticks(1, "c")) if (seen.push(value) === 2) break;
    return seen;
  },
  () => sleep(60000, "a", { signal: AbortSignal.timeout(1) }),
  ...each([["gzip", "gunzip"], ["gzip", "unzip"], ["deflate", "inflate"], ["deflateRaw", "inflateRaw"], ["deflate", "gunzip"]], async ([pack, unpack]) =>
    String(await promisify(zlib[unpack])(zlib[`${pack}Sync`]("üü", { level: 9 }))),
  ),
  ...each(["gzip", "deflate"], (pack) => zlib.unzipSync(zlib[`${pack}Sync`]("it is cut off").subarray(0, -6))),
  () => promisify(execFile)("/bin/sh", ["-c", "echo a"]),
  () => promisify(exec)("echo $A $B $TZ", { env: { A: 1, B: undefined }, shell: "/bin/sh" }),
  ...each([0, 2, 30, 400], (days) => new Intl.DateTimeFormat("en-US", { dateStyle: "medium" }).formatRange(winter, Number(winter) + days * 864e5).replace(/\s/g, " ")),
  () => promisify(exec)("echo b >&2; exit 3").catch(({ code, stderr }) => [code, stderr]),
  async () => [process.env.TZ, process.env.NOT_SET, typeof process.hrtime.bigint(), process.hrtime(process.hrtime()).length, await new Promise((resolve) => process.nextTick(resolve, 1))],
  () => [createHash("md5").update("a").digest("hex"), nodeCrypto.randomInt(3, 4), nodeCrypto.timingSafeEqual(utf8("a"), utf8("b"))],
  () => {
    const bytes = Buffer.alloc(9).subarray(1);
    return [bytes.writeBigUInt64BE(2n ** 63n + 5n), bytes.readInt32BE(), bytes.readUInt16LE(6), bytes.readUInt8(7)];
  },
  () => Buffer.alloc(1).writeUInt8(256),
  () => Buffer.from(Buffer.allocUnsafe(2).fill("a").toJSON()),
  () => new RangeError("too far").stack.split("\n")[0],
  () => format("%s", [1, 2], utf8("a"), new URLSearchParams("a=b")),
  ...each(["shortOffset", "longOffset"], (timeZoneName) => winter.toLocaleString("en-US", { timeZone: "America/New_York", timeZoneName })),
  ...each(["", "a", "ab", "abc", "b"], (text) => [Buffer.from("ab").compare(utf8(text)), Buffer.from(text).copy(Buffer.alloc(3), 1)]),
  () => nodeCrypto.randomFillSync(Buffer.alloc(8), 2).subarray(0, 2),
  ...each([null, 0], assert.ifError),
  ...each([undefined, RangeError], (type) => assert.doesNotThrow(() => JSON.parse("{"), type)),
  ...each(["1", "{"], (text) => assert.doesNotReject(async () => JSON.parse(text))),
  async () => {
    const [emitter, heard] = [new EventEmitter(), []];
    setTimeout(() => [1, 2, 3].forEach((number) => emitter.emit("job", number)));
    for await (const args of on(emitter, "job")) if (heard.push(args) === 2) break;
    return [heard, emitter.eventNames()];
  },
];

const pem = `-----BEGIN CERTIFICATE-----
MIIBoTCCAVOgAwIBAgIUZz53Cj8x8spZQBTWiVkm0q3rWe0wBQYDK2VwMCsxEzAR
BgNVBAoMCkLDpHIsIEluYy4xFDASBgNVBAMMC2V4YW1wbGUub3JnMCAXDTI3MDEw
MjAwNDg0M1oYDzIwNTEwODI0MDA0ODQzWjArMRMwEQYDVQQKDApCw6RyLCBJbmMu
MRQwEgYDVQQDDAtleGFtcGxlLm9yZzAqMAUGAytlcAMhALGcu7p51nqJjUqOvD7U
HKRwbU7G0NVuqD2rHIsKPeuEo4GGMIGDMB0GA1UdDgQWBBRonby5Lr/ftPEiiHFg
lTPboDmUSzAfBgNVHSMEGDAWgBRonby5Lr/ftPEiiHFglTPboDmUSzAPBgNVHRMB
Af8EBTADAQH/MDAGA1UdEQQpMCeCDSouZXhhbXBsZS5vcmeHBAoAAAGHEP0AAAAA
AAAAAAAAAAAAAAEwBQYDK2VwA0EAxf8xtb8svPVuyhYG1aWiXbnHJm4yjfva8+YT
hb4u9KgVqCwXTSDXT10nsQt9V3TMxJB68UUDYv85b96o3jU0Bg==
-----END CERTIFICATE-----`;

const certificates = [
  ...each(["subject", "issuer", "subjectAltName", "serialNumber", "ca", "validFrom", "validTo", "fingerprint256"], (name) => new X509Certificate(pem)[name]),
  ...each(["A.example.org", "a.b.example.org", "example.org"], (host) => new X509Certificate(pem).checkHost(host)),
  ...each(["", "nothing", pem.replace(/\n.*\n-/, "\n-"), `CONNECTED\n${pem}\n${pem}`], (text) => new X509Certificate(new X509Certificate(text).raw)),
  () => new Date(new X509Certificate(pem).validFrom),
];

const commands = [true, false].flatMap((strict) =>
  each(["web -vn5 --tag a --tag=b=c", "-vn 5 - -- -x", "--tail=", "--tail", "-n -v", "--verbose=1", "--constructor"], (line) => {
    const options = { tail: { type: "string", short: "n", default: "10" }, verbose: { type: "boolean", short: "v" }, tag: { type: "string", multiple: true } };
    return parseArgs({ args: line.split(" "), options, strict, allowPositionals: true, tokens: true });
  }),
);

function requests(server) {
  const echo = async (path, options) => (await fetch(server + path, options)).text();
  const post = (body) => echo("/echo", { method: "POST", body });
  const secret = { method: "PUT", body: "x", headers: { authorization: "a" } };
  return [
    ...each([null, undefined, "ü", new Uint8Array([104, 105]), utf8("abc").buffer, new URLSearchParams({ a: "b c" })], post),
    ...each([{ "X-Test": 1 }, [["x-test", "1"]], new Map([["x-test", "1"]]), new Headers({ "x-test": "1" })], (headers) => echo("/echo", { headers })),
    ...[301, 302, 303, 307, 308].flatMap((status) => each(["POST", "PUT", "DELETE"], (method) => echo(`/redirect/${status}`, { ...secret, method }))),
    ...each([new Blob(["a", utf8("ü")], { type: "Text/CSV" }), new Blob(["a"]), Buffer.from("abc").subarray(1)], post),
    ...each(["a\n", utf8("ü")], async (content) => {
      const form = new FormData();
      form.append('a"', "old");
      form.append("file", new Blob([content]), "a.log");
      form.set('a"', "one\ntwo");
      const sent = await post(form);
      // Only newer releases of Node end the body with a line break.
      return [sent.replace(/formdata-[a-z\d-]*[a-z\d]/g, "").trimEnd(), form.get("file").size, await (await new Response(form.get("file")).blob()).text()];
    }),
    () => echo("/elsewhere", secret),
    () => echo('/echo?q=a b"ü|{}#top'),
    ...each(["gzip, br", "br"], (codings) => echo("/best", { headers: { "Accept-Encoding": codings } })),
    () => echo("/loop"),
    () => echo("/redirect/302", { redirect: "error" }),
    () => echo("/gzip", { headers: { "accept-encoding": "gzip" } }),
    async () => (await fetch(new Request(`${server}/echo`, secret))).text(),
    ...each([["/redirect/302"], ["/redirect/302", { redirect: "manual" }], ["/none"], ["/echo", { method: "HEAD", cache: "no-store" }]], async ([path, options]) => {
      const response = await fetch(new URL(path, server), options);
      return [response.status, response.statusText, response.ok, response.url, response.redirected, response.headers.get("Location"), await response.text(), response instanceof Response];
    }),
    async () => hex(await (await fetch(`${server}/binary`)).arrayBuffer()),
    async () => (await fetch(`${server}/none`)).json(),
    () => echo("/hang", { signal: AbortSignal.timeout(50) }),
    () => echo("/echo", { signal: AbortSignal.abort() }),
    // More than may run at once: aborted requests must make room.
    async () => {
      const controller = new AbortController();
      const hanging = Promise.allSettled(Array.from({ length: 10 }, () => echo("/hang", { signal: controller.signal })));
      setTimeout(() => controller.abort(new RangeError()), 50);
      return [(await hanging).map(({ reason }) => reason.name), await echo("/echo", { signal: AbortSignal.timeout(20000) })];
    },
    () => fetch("/relative"),
  ];
}

/** Each answer as JSON. Of an error, only the name counts. */
export async function answers(server) {
  const found = [];
  for (const [topic, cases] of Object.entries({ urls, encodings, cryptography, json, runtime, dates, texts, locales, modules, certificates, commands, requests: requests(server) }))
    for (const [number, run] of cases.entries()) {
      const answer = await (async () => JSON.stringify(await run()))().catch((error) => `throws ${error.name}`);
      // Some releases of Node put a narrow space before AM and PM.
      found.push(`${topic} ${number}: ${answer}`.replaceAll("\u202F", " "));
    }
  return found;
}
