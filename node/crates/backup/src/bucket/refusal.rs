//! Reads a store's error response. S3, Google and Azure all send XML with a `<Code>` and a `<Message>`.

use crate::error::BackupError;
use bytes::Bytes;
use hyper::header::{AUTHORIZATION, IF_NONE_MATCH};
use hyper::{Method, Request, Response, StatusCode};

/// Limit on the store's own text, in characters.
const MESSAGE_LEN_MAX: usize = 400;

/// Marks the request that reads an object. A 404 from elsewhere, such as a metadata server, says nothing about objects.
#[derive(Clone, Debug)]
pub(super) struct ReadOf(pub(super) String);

/// An error response of a store, or of the service that issues its credentials.
#[derive(Debug, thiserror::Error)]
#[error("{explanation}")]
pub(super) struct Refusal {
    operation: Operation,
    status: StatusCode,
    /// Empty if the response has no code.
    code: String,
    /// The status, the code and the store's own text, without URLs and credentials.
    explanation: String,
}

#[derive(Debug, PartialEq)]
enum Operation {
    Read(String),
    Create,
    Delete,
    Other,
}

impl Refusal {
    /// Returns `None` for a successful response.
    pub(super) fn read(request: &Request<Bytes>, response: &Response<Bytes>) -> Option<Self> {
        let status = response.status();
        if status.is_success() && request.method() != Method::POST {
            return None;
        }
        let body = String::from_utf8_lossy(response.body());
        let error = if status.is_success() { failed_deletion(&body)? } else { &body };

        let code = element(error, "Code").unwrap_or_default().to_owned();
        let mut text = describe(error, &code);
        if let Some(region) = response.headers().get("x-amz-bucket-region")
            && status.is_redirection()
        {
            text += &format!(" The bucket's region is {}.", region.to_str().unwrap_or("another one"));
        }
        let text = redact(&text, &credentials(request));

        let subject = match status.is_success() {
            true => "a deletion failed".to_owned(),
            // Such a response may come from a metadata server or a load balancer.
            false if code.is_empty() => format!("{status} from {}", request.uri().host().unwrap_or_default()),
            false => status.to_string(),
        };
        let explanation = format!("{subject} {text}").trim_end().to_owned();
        Some(Self { operation: Operation::of(request), status, code, explanation })
    }

    /// Returns whether the same request may succeed later.
    pub(super) fn is_transient(&self) -> bool {
        match self.code.as_str() {
            // S3's 409 for a write that races with another one. The other write may still fail.
            "ConditionalRequestConflict" | "OperationAborted" => true,
            "InternalError" | "OperationTimedOut" | "RequestTimeout" | "ServerBusy" | "SlowDown" => true,
            _ => matches!(self.status.as_u16(), 408 | 429 | 500 | 502..=504 | 520..=524), // 52x: Cloudflare
        }
    }

    /// Returns whether a deletion has found no object.
    pub(super) fn is_already_deleted(&self) -> bool {
        self.operation == Operation::Delete && self.status == StatusCode::NOT_FOUND && !self.lacks_bucket()
    }

    pub(super) fn to_error(&self) -> BackupError {
        let explanation = self.explanation.clone();
        match (&self.operation, self.status.as_u16(), self.code.as_str()) {
            _ if self.is_transient() => BackupError::Store(explanation),
            _ if self.lacks_bucket() => BackupError::NoBucket,
            _ if self.lacks_feature() => BackupError::Unsupported(explanation),
            (Operation::Read(name), _, "InvalidObjectState" | "BlobArchived" | "BlobBeingRehydrated") => {
                BackupError::Archived(name.clone())
            }
            (Operation::Read(name), 404, _) => BackupError::Missing(name.clone()),
            (Operation::Read(name), 416, _) => BackupError::Damaged(name.clone()),
            (_, _, "ContainerBeingDeleted" | "ContainerDisabled") => BackupError::Store(explanation),
            (Operation::Create, 304 | 409 | 412, _) => BackupError::Conflict,
            (_, 401 | 403, _) | (_, _, "AccessDenied" | "ExpiredToken" | "InvalidToken") => {
                BackupError::Denied(explanation)
            }
            _ => BackupError::Store(explanation),
        }
    }

    fn lacks_bucket(&self) -> bool {
        matches!(self.code.as_str(), "NoSuchBucket" | "ContainerNotFound")
    }

    /// Returns whether the store refuses a header of the request, or demands a header that the request lacks.
    fn lacks_feature(&self) -> bool {
        match self.code.as_str() {
            "NotImplemented" | "MissingContentMD5" | "MissingRequiredHeader" | "UnsupportedHeader" => true,
            // These codes have many causes, so only the text tells.
            "InvalidArgument" | "InvalidRequest" => {
                let text = self.explanation.to_ascii_lowercase();
                ["checksum", "content-md5", "if-none-match"].iter().any(|header| text.contains(header))
            }
            _ => self.status == StatusCode::NOT_IMPLEMENTED,
        }
    }
}

impl Operation {
    fn of(request: &Request<Bytes>) -> Self {
        let headers = request.headers();
        if let Some(ReadOf(name)) = request.extensions().get() {
            Self::Read(name.clone())
        } else if headers.contains_key(IF_NONE_MATCH) || headers.contains_key("x-goog-if-generation-match") {
            Self::Create
        } else if request.method() == Method::DELETE {
            Self::Delete
        } else {
            Self::Other
        }
    }
}

/// Removes URLs, which may contain signatures, and `secrets`. Returns one line of limited length.
pub(super) fn redact(text: &str, secrets: &[&str]) -> String {
    let is_hidden = |word: &str| word.contains("://") || secrets.iter().any(|secret| word.contains(secret));
    let words = text.split(|c: char| c.is_whitespace() || c.is_control()).filter(|word| !word.is_empty());
    let words: Vec<_> = words.map(|word| if is_hidden(word) { "[hidden]" } else { word }).collect();
    words.join(" ").chars().take(MESSAGE_LEN_MAX).collect()
}

/// Returns the first error in the response to a batch of deletions, which has a successful status in any case.
fn failed_deletion(body: &str) -> Option<&str> {
    let mut errors = body.split("<Error>").skip(1);
    errors.find(|error| !matches!(element(error, "Code"), Some("NoSuchKey" | "BlobNotFound")))
}

/// Joins the elements that are meant for people. Other elements repeat the request with its credentials.
fn describe(error: &str, code: &str) -> String {
    let mut parts = Vec::new();
    if !code.is_empty() {
        parts.push(format!("({code})"));
    }
    // Azure adds lines with a request id and a time.
    let first_line = |name| element(error, name)?.trim().lines().next();
    parts.extend(["Message", "Details"].into_iter().filter_map(first_line).map(unescape));
    parts.extend(first_line("Header").map(|header| format!("(header {header})")));
    parts.join(" ")
}

/// Returns the credentials in a request, because a store may quote them.
fn credentials(request: &Request<Bytes>) -> Vec<&str> {
    let header = |name: &str| request.headers().get(name)?.to_str().ok();
    let authorization = header(AUTHORIZATION.as_str()).unwrap_or_default();
    let key_id = authorization.split_once("Credential=").and_then(|(_, scope)| scope.split('/').next());
    let signature_or_token = authorization.trim_end_matches('=').rsplit([' ', '=', ':']).next();
    let in_headers = [key_id, signature_or_token, header("x-amz-security-token")].into_iter().flatten();

    let parameters = request.uri().query().unwrap_or_default().split('&');
    let in_query = parameters
        .filter_map(|pair| pair.strip_prefix("sig=").or_else(|| pair.strip_prefix("WebIdentityToken=")));
    in_headers.chain(in_query).filter(|secret| !secret.is_empty()).collect()
}

fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    Some(xml.split_once(&format!("<{name}>"))?.1.split_once('<')?.0)
}

fn unescape(text: &str) -> String {
    let entities = [
        ("&apos;", "'"),
        ("&#39;", "'"),
        ("&quot;", "\""),
        ("&#34;", "\""),
        ("&lt;", "<"),
        ("&gt;", ">"),
        ("&amp;", "&"),
    ];
    entities.iter().fold(text.to_owned(), |text, (entity, character)| text.replace(entity, character))
}
