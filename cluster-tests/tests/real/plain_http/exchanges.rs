//! Exchanges from RFC 9110 (semantics), RFC 9112 (HTTP/1.1) and RFC 9113 (HTTP/2). Each is also sent over HTTP/2, unless
//! it is about HTTP/1 itself. The sender adds `Host` and the route's key.

pub(super) struct Exchange {
    /// The RFC and its section.
    pub(super) rule: &'static str,
    pub(super) request: &'static str,
    /// The server closes its connection after a response with `Connection: close`.
    pub(super) response: &'static str,
    pub(super) needs_http_1: bool,
}

const GET: &str = "GET /x HTTP/1.1\n\n";
const OK: &str = "HTTP/1.1 200 OK\nContent-Length: 2\n\nok";

const fn any(rule: &'static str, request: &'static str, response: &'static str) -> Exchange {
    Exchange { rule, request, response, needs_http_1: false }
}

const fn http_1(rule: &'static str, request: &'static str, response: &'static str) -> Exchange {
    Exchange { rule, request, response, needs_http_1: true }
}

/// A proxy must pass these on unchanged.
pub(super) const WELL_FORMED: &[Exchange] = &[
    any("9110, 7.2; 9113, 8.3.1: Host and :authority", GET, OK),
    any("9110, 4.2.3: encoded characters", "GET /a%2Fb/caf%C3%A9%20%25?q=%2F&r=../s HTTP/1.1\n\n", OK),
    any("9110, 7.7: empty segments and parameters", "GET //a//b;v=1/? HTTP/1.1\n\n", OK),
    any("9110, 7.7: dots within the route", "GET /files/a/.%2Fb%2F..%2Fc HTTP/1.1\n\n", OK),
    any(
        "9110, 5.1 to 5.5: unknown, repeated and empty fields",
        "GET /x HTTP/1.1\nX-A: 1\nX_B: \"a, b\"\nX-A: 2\nX-Empty:\n\n",
        "HTTP/1.1 200 OK\nLink: </a>\nX-Empty:\nLink: </b>\nContent-Length: 0\n\n",
    ),
    any(
        "9110, 5.3: Set-Cookie",
        GET,
        "HTTP/1.1 200 OK\nSet-Cookie: a=1\nSet-Cookie: b=2\nContent-Length: 0\n\n",
    ),
    any(
        "9110, 5.5: obs-text",
        "GET /x HTTP/1.1\nCookie: name=Zoë\n\n",
        "HTTP/1.1 200 OK\nContent-Disposition: attachment; filename=\"é\"\nContent-Length: 0\n\n",
    ),
    any(
        "9110, 6.5: trailers of a response",
        "GET /x HTTP/1.1\nTE: trailers\n\n",
        "HTTP/1.1 200 OK\nTrailer: Server-Timing\nTransfer-Encoding: chunked\n\n2\nok\n0\nServer-Timing: db\n\n",
    ),
    any(
        "9110, 6.5: trailers of a request, and of its response",
        "PUT /x HTTP/1.1\nTE: trailers\nTrailer: X-Sum\nTransfer-Encoding: chunked\n\n2\nab\n0\nX-Sum: 1\n\n",
        "HTTP/1.1 200 OK\nTrailer: X-Sum\nTransfer-Encoding: chunked\n\n2\nok\n0\nX-Sum: 2\n\n",
    ),
    any(
        "9110, 6.6.1, 10.2.4: Date and Server",
        GET,
        "HTTP/1.1 200 OK\nDate: Fri, 01 Jan 2027 00:00:00 GMT\nServer: shop\nContent-Length: 0\n\n",
    ),
    any("9110, 7.6.3: another proxy's Via", "GET /x HTTP/1.1\nVia: 1.1 edge\n\n", OK),
    any(
        "9110, 8.4, 12.5.3: content codings",
        "POST /x HTTP/1.1\nAccept-Encoding: br\nContent-Encoding: br\nContent-Length: 2\n\nab",
        "HTTP/1.1 200 OK\nContent-Encoding: br\nVary: Accept-Encoding\nContent-Length: 2\n\nok",
    ),
    any("9110, 8.6: an empty POST", "POST /x HTTP/1.1\nContent-Length: 0\n\n", OK),
    any("9110, 9.1: an unknown method", "PROPFIND /x HTTP/1.1\nDepth: 1\nContent-Length: 4\n\n<a/>", OK),
    any("9110, 9.3.1: a GET with content", "GET /x HTTP/1.1\nContent-Length: 2\n\nab", OK),
    any("9110, 9.3.2: HEAD", "HEAD /x HTTP/1.1\n\n", "HTTP/1.1 200 OK\nContent-Length: 1234\n\n"),
    any(
        "9110, 9.3.7; 9112, 3.2.4: OPTIONS *",
        "OPTIONS * HTTP/1.1\n\n",
        "HTTP/1.1 204 No Content\nAllow: GET\n\n",
    ),
    any("9110, 9.3.8: TRACE", "TRACE /x HTTP/1.1\n\n", OK),
    any(
        "9110, 10.1.1: Expect",
        "PUT /x HTTP/1.1\nExpect: 100-continue\nContent-Length: 2\n\nab",
        "HTTP/1.1 100 Continue\n\nHTTP/1.1 201 Created\nContent-Length: 0\n\n",
    ),
    any(
        "9110, 10.2.2, 15.4: a redirect",
        "POST /x HTTP/1.1\nOrigin: null\nContent-Length: 1\n\na",
        "HTTP/1.1 307 Temporary Redirect\nLocation: http://shop.test/x/\nContent-Length: 0\n\n",
    ),
    any(
        "9110, 11.6: a challenge",
        "GET /x HTTP/1.1\nAuthorization: Basic YTpi\n\n",
        "HTTP/1.1 401 Unauthorized\nWWW-Authenticate: Basic realm=\"a\"\nContent-Length: 0\n\n",
    ),
    any(
        "9110, 13.1.2, 15.4.5: a conditional request",
        "GET /x HTTP/1.1\nIf-None-Match: W/\"a\"\n\n",
        "HTTP/1.1 304 Not Modified\nETag: W/\"a\"\n\n",
    ),
    any(
        "9110, 14: a range",
        "GET /x HTTP/1.1\nRange: bytes=0-1\nIf-Range: \"a\"\n\n",
        "HTTP/1.1 206 Partial Content\nContent-Range: bytes 0-1/9\nContent-Length: 2\n\nok",
    ),
    any("9110, 15: an unknown status", GET, "HTTP/1.1 599 Own\nContent-Length: 2\n\nno"),
    any(
        "9110, 15.2; 9113, 8.1: interim responses",
        GET,
        "HTTP/1.1 102 Processing\n\nHTTP/1.1 103 Early Hints\nLink: </a>\n\nHTTP/1.1 204 No Content\n\n",
    ),
    any(
        "9110, 15.2: an interim response to an upload",
        "PUT /x HTTP/1.1\nContent-Length: 2\n\nab",
        "HTTP/1.1 102 Processing\n\nHTTP/1.1 204 No Content\n\n",
    ),
    any(
        "9110, 15.6.4: the server's own 503",
        GET,
        "HTTP/1.1 503 Closed\nRetry-After: 5\nContent-Length: 2\n\nno",
    ),
    http_1("9112, 2.3: an HTTP/1.0 client", "GET /x HTTP/1.0\n\n", OK),
    any("9112, 4: no reason phrase", GET, "HTTP/1.1 200 \nContent-Length: 2\n\nok"),
    any("9112, 6.3: content until the close", GET, "HTTP/1.0 200 OK\nConnection: close\n\nok"),
    any(
        "9112, 7.1.1: chunk extensions",
        "POST /x HTTP/1.1\nTransfer-Encoding: chunked\n\n1;a=b\na\n1\nb\n0\n\n",
        "HTTP/1.1 200 OK\nTransfer-Encoding: chunked\n\n1;a=b\no\n1\nk\n0\n\n",
    ),
    http_1("9112, 9.6: the client's last request", "GET /x HTTP/1.1\nConnection: close\n\n", OK),
];

/// The client must be able to tell that these responses are no complete success.
pub(super) const BROKEN_RESPONSES: &[Exchange] = &[
    any("9112, 8: content cut short", GET, "HTTP/1.1 200 OK\nConnection: close\nContent-Length: 9\n\nok"),
    any(
        "9112, 8: no last chunk",
        GET,
        "HTTP/1.1 200 OK\nConnection: close\nTransfer-Encoding: chunked\n\n2\nok\n",
    ),
    any("9112, 6.3: two lengths", GET, "HTTP/1.1 200 OK\nContent-Length: 1\nContent-Length: 2\n\nok"),
    any("9112, 7.1: a bad chunk size", GET, "HTTP/1.1 200 OK\nTransfer-Encoding: chunked\n\nzz\nok\n0\n\n"),
];

/// These requests must not succeed.
pub(super) const MALFORMED_REQUESTS: &[Exchange] = &[
    http_1("9112, 3.2: two hosts", "GET /x HTTP/1.1\nHost: other.test\n\n", OK),
    http_1("9112, 5.1: a space before the colon", "GET /x HTTP/1.1\nX-A : 1\n\n", OK),
    http_1("9112, 6.3: two lengths", "POST /x HTTP/1.1\nContent-Length: 1\nContent-Length: 2\n\nab", OK),
    http_1("9112, 6.3: a signed length", "POST /x HTTP/1.1\nContent-Length: +2\n\nab", OK),
    http_1(
        "9112, 6.3: chunked is not last",
        "POST /x HTTP/1.1\nTransfer-Encoding: chunked, gzip\n\n0\n\n",
        OK,
    ),
    http_1(
        "9112, 7.1: a bad chunk size",
        "POST /x HTTP/1.1\nTransfer-Encoding: chunked\n\nzz\nab\n0\n\n",
        OK,
    ),
];
