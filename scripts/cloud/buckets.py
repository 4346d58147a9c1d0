"""The rules of S3 that moto lacks, each as the strictest service has it.

  - The signature must cover Content-Type and all headers that begin with x-amz- (Ceph).
  - An upload must have a Content-MD5 (a bucket with Object Lock). All digests must be those of the body.
  - Each request needs the permission for its action on its bucket or object (Amazon S3 User Guide, "Required permissions").
"""

import base64
import hashlib
import io
import urllib.parse
from collections.abc import Callable, Iterable, Mapping
from typing import Any

Refusal = tuple[int, str, str]
Application = Callable[[dict[str, Any], Any], Iterable[bytes]]
SETTINGS = {"versioning": "BucketVersioning", "lifecycle": "LifecycleConfiguration", "publicAccessBlock": "BucketPublicAccessBlock",
            "policy": "BucketPolicy", "acl": "BucketAcl"}


def malformed(method: str, given: Mapping[str, str], body: bytes) -> Refusal | None:
    """Why a signed request is refused, whoever has signed it."""
    headers = {name.lower(): value for name, value in given.items()}
    signed = headers["authorization"].partition("SignedHeaders=")[2].partition(",")[0].split(";")
    if unsigned := [name for name in headers if (name == "content-type" or name.startswith("x-amz-")) and name not in signed]:
        return 403, "AccessDenied", f"These headers are not signed: {', '.join(unsigned)}"
    if headers.get("x-amz-content-sha256") not in (hashlib.sha256(body).hexdigest(), "UNSIGNED-PAYLOAD"):
        return 400, "XAmzContentSHA256Mismatch", "x-amz-content-sha256 is not the digest of the body"
    if method == "PUT" and "content-md5" not in headers:
        return 400, "InvalidRequest", "Content-MD5 is required for requests with Object Lock"
    if method == "PUT" and base64.b64decode(headers["content-md5"]) != hashlib.md5(body).digest():
        return 400, "BadDigest", "Content-MD5 is not the digest of the body"
    return None


def permission(method: str, target: str) -> tuple[str, str]:
    """The action and the ARN that a policy must allow."""
    url = urllib.parse.urlsplit(target)
    path, query, verb = urllib.parse.unquote(url.path).strip("/"), urllib.parse.parse_qs(url.query, keep_blank_values=True), method.title()
    if "/" in path:
        action = f"{verb}ObjectVersion" if "versionId" in query else f"{verb}Object"
    elif setting := next((SETTINGS[name] for name in query if name in SETTINGS), None):
        action = ("Get" if verb == "Get" else "Put") + setting
    else:
        action = {"Put": "CreateBucket", "Get": "ListBucketVersions" if "versions" in query else "ListBucket"}.get(verb, f"{verb}Bucket")
    return f"s3:{action}", f"arn:aws:s3:::{path}"


def document(refusal: Refusal) -> bytes:
    return f"<Error><Code>{refusal[1]}</Code><Message>{refusal[2]}</Message></Error>".encode()


def strict(moto: Application) -> Application:
    """Puts `malformed` in front of a moto that has no proxy. Tests look into the bucket without a signature."""

    def respond(environment: dict[str, Any], start: Any) -> Iterable[bytes]:
        body = environment["wsgi.input"].read(int(environment.get("CONTENT_LENGTH") or 0))
        names = (name for name in environment if name.startswith(("HTTP_", "CONTENT_")))
        headers = {name.removeprefix("HTTP_").replace("_", "-"): environment[name] for name in names}
        if "AUTHORIZATION" in headers and (refusal := malformed(environment["REQUEST_METHOD"], headers, body)):
            start(f"{refusal[0]} Refused", [("Content-Type", "application/xml")])
            return [document(refusal)]
        return moto(environment | {"wsgi.input": io.BytesIO(body)}, start)

    return respond
