// The module "node:zlib", without streams and Brotli.
"use strict";

(function ({ known, lacks, need }) {
  const { Buffer } = need("buffer");
  const zlib = { constants: { Z_NO_COMPRESSION: 0, Z_BEST_SPEED: 1, Z_BEST_COMPRESSION: 9, Z_DEFAULT_COMPRESSION: -1 } };

  for (const name of ["gzip", "gunzip", "deflate", "inflate", "deflateRaw", "inflateRaw", "unzip"]) {
    const convert = (data, options = {}) => {
      const { level = -1 } = known(`${name}()`, options, ["level"]);
      const bytes = ArrayBuffer.isView(data) ? need("encoding").bytes_of("the data", data) : Buffer.from(data);
      return Buffer.from(need("web").zlib(name, bytes, level < 0 ? 6 : level).buffer);
    };
    zlib[`${name}Sync`] = convert;
    zlib[name] = (...args) => {
      const done = args.pop();
      Promise.try(convert, ...args).then((bytes) => done(null, bytes), done);
    };
  }

  lacks(zlib, "zlib", ["brotliCompress", "brotliCompressSync", "brotliDecompress", "brotliDecompressSync", "createGunzip", "createGzip"], "use gzipSync() and gunzipSync()");

  return zlib;
});
