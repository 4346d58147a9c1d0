// The class `Request`.
"use strict";

(function ({ need }) {
  const { Body, content_of } = need("response");

  /** The options of fetch() for a request, with those that are given beside it. */
  function options_of(request, given) {
    const { method, headers, signal, redirect } = request;
    return { method, headers, signal, redirect, body: content_of(request), ...given };
  }

  class Request extends Body {
    constructor(input, given = {}) {
      const is_copy = input instanceof Request;
      const { method = "GET", headers, body, signal, redirect = "follow" } = is_copy ? options_of(input, given) : given;
      super(body, headers);
      Object.assign(this, { url: is_copy ? input.url : new (need("url").URL)(input).href, method: method.toUpperCase(), signal, redirect });
    }
    clone() {
      return new Request(this);
    }
    get [Symbol.toStringTag]() {
      return "Request";
    }
  }

  return { Request, options_of };
});
