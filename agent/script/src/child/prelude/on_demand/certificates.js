// The members of an X509Certificate of "node:crypto". It reads a certificate (RFC 5280), and verifies nothing.
"use strict";

(function ({ need, warn }) {
  const { Buffer } = need("buffer");
  const [SEQUENCE, UTC_TIME, BMP_STRING, VERSION, EXTENSIONS, IP_ADDRESS] = [0x30, 0x17, 0x1e, 0xa0, 0xa3, 0x87];
  const ALTERNATIVES = { 0x81: "email", 0x82: "DNS", 0x86: "URI" };
  const ATTRIBUTES = {
    "2.5.4.3": "CN", "2.5.4.5": "serialNumber", "2.5.4.6": "C", "2.5.4.7": "L", "2.5.4.8": "ST", "2.5.4.9": "street", "2.5.4.10": "O",
    "2.5.4.11": "OU", "2.5.4.17": "postalCode", "2.5.4.97": "organizationIdentifier",
    "1.2.840.113549.1.9.1": "emailAddress", "0.9.2342.19200300.100.1.25": "DC",
  };
  const invalid = () => new Error("X509Certificate needs a whole certificate, in PEM or DER");
  const hex = (bytes) => Buffer.from(bytes).toString("hex").toUpperCase();

  /** The DER values inside another. */
  function children({ bytes }) {
    const found = [];
    for (let at = 0; at < bytes.length; ) {
      const is_long = bytes[at + 1] >= 0x80;
      const start = at + 2 + (is_long ? bytes[at + 1] - 0x80 : 0);
      const end = start + (is_long ? parseInt(hex(bytes.subarray(at + 2, start)), 16) : bytes[at + 1]);
      if (!(end <= bytes.length)) throw invalid();
      found.push({ tag: bytes[at], bytes: bytes.subarray(start, end) });
      at = end;
    }
    return found;
  }

  function object_id({ bytes }) {
    const numbers = [Math.floor(bytes[0] / 40), bytes[0] % 40, 0];
    for (const byte of bytes.subarray(1)) {
      numbers.push(numbers.pop() * 128 + (byte & 0x7f));
      if (byte < 0x80) numbers.push(0);
    }
    return numbers.slice(0, -1).join(".");
  }

  function attribute(pair) {
    const [id, { tag, bytes }] = children(pair);
    const text = tag === BMP_STRING ? hex(bytes).replace(/.{4}/g, (unit) => String.fromCharCode(parseInt(unit, 16))) : bytes.toString();
    const escaped = text.replace(/[,+"\\<>;]|^[ #]| $/g, "\\$&").replaceAll("\n", "\\0A");
    return `${ATTRIBUTES[object_id(id)] ?? object_id(id)}=${escaped}`;
  }

  const name_of = (name) => children(name).map((set) => children(set).map(attribute).join(" + ")).join("\n") || undefined;

  function alternative({ tag, bytes }) {
    if (tag === IP_ADDRESS) return `IP Address:${bytes.length === 4 ? bytes.join(".") : hex(bytes).match(/.{4}/g).join(":").replace(/\b0+\B/g, "")}`;
    if (!ALTERNATIVES[tag]) return "othername:<unsupported>";
    const text = bytes.toString();
    // Escape commas, so that one name cannot look like two.
    return `${ALTERNATIVES[tag]}:${/[,"'\\]/.test(text) ? JSON.stringify(text).replaceAll(",", "\\u002c") : text}`;
  }

  function date_of({ tag, bytes }) {
    let text = bytes.toString();
    if (tag === UTC_TIME) text = (text < "50" ? "20" : "19") + text;
    if (!/^\d{14}Z$/.test(text)) throw invalid();
    return new Date(text.replace(/(....)(..)(..)(..)(..)/, "$1-$2-$3T$4:$5:"));
  }

  function as_in_openssl(date) {
    const [, day, month, year, time] = date.toUTCString().split(" ");
    return `${month} ${day.replace(/^0/, " ")} ${time} ${year} GMT`;
  }

  function members_of(given) {
    const pem = /-----BEGIN CERTIFICATE-----([^-]*)-----END/.exec(Buffer.from(given).toString());
    const raw = pem ? Buffer.from(pem[1], "base64") : Buffer.from(given);
    if (raw[0] !== SEQUENCE) throw invalid();
    const [signed] = children(children({ bytes: raw })[0]);
    const fields = signed ? children(signed).filter(({ tag }) => tag !== VERSION) : [];
    if (fields.length < 6) throw invalid();
    const [serial, , issuer, validity, subject] = fields;
    const extensions = fields.filter(({ tag }) => tag === EXTENSIONS).flatMap(children).flatMap(children).map(children);
    const extension = (wanted) => extensions.filter(([id]) => object_id(id) === wanted).flatMap((parts) => children(parts.at(-1))).flatMap(children);
    const alternatives = extension("2.5.29.17").map(alternative);
    const [validFromDate, validToDate] = children(validity).map(date_of);
    const fingerprint = (hash) => hex(need("web").digest(hash, raw)).match(/../g).join(":");
    const toString = () => `-----BEGIN CERTIFICATE-----\n${raw.toString("base64").replace(/.{1,64}/g, "$&\n")}-----END CERTIFICATE-----\n`;

    function checkHost(host, options) {
      if (options) warn("checkHost() ignores its options");
      const after = (prefix, lines = []) => lines.filter((line) => line.startsWith(prefix)).map((line) => line.slice(prefix.length));
      let names = after("DNS:", alternatives);
      if (names.length === 0) names = after("CN=", name_of(subject)?.split("\n"));
      const fitting = [host, host.replace(/^[^.]+(?=\..+\.)/, "*")].map((name) => name.toLowerCase());
      return names.find((name) => fitting.includes(name.toLowerCase()));
    }

    return {
      subject: name_of(subject),
      issuer: name_of(issuer),
      subjectAltName: alternatives.join(", ") || undefined,
      serialNumber: hex(serial.bytes).replace(/^00/, "") || "0",
      ca: extension("2.5.29.19")[0]?.bytes[0] === 0xff,
      validFrom: as_in_openssl(validFromDate),
      validTo: as_in_openssl(validToDate),
      validFromDate,
      validToDate,
      fingerprint: fingerprint("SHA-1"),
      fingerprint256: fingerprint("SHA-256"),
      fingerprint512: fingerprint("SHA-512"),
      raw,
      checkHost,
      toString,
      toJSON: toString,
    };
  }

  return { members_of };
});
