//! What the S3 server of the tests gets wrong when a test asks for it: refusals in the words of
//! real stores, conditions that are ignored, checksums that are wanted or not taken, no answer, and
//! [lies](crate::lies).

use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use chrono::{DateTime, SecondsFormat, TimeDelta, Utc};
use hyper::header::HeaderValue;
use hyper::{HeaderMap, Method, Response, StatusCode};
use s3s::Body;

use crate::lies::Lies;

/// A refusal in a store's own words.
#[derive(Debug, Clone)]
pub struct Refusal {
    /// Requests that are refused: those of this method, or all.
    pub method: Option<Method>,
    /// ... whose path and query hold this text.
    pub part: &'static str,
    /// The status.
    pub status: u16,
    /// The code.
    pub code: &'static str,
    /// What else is in the answer, as XML.
    pub more: &'static str,
}

/// The switches of a server; all off at first.
#[derive(Debug, Default)]
pub struct Quirks {
    /// `If-None-Match` is ignored: whatever is there is written over.
    pub ignores_condition: AtomicBool,
    /// `If-None-Match` is refused.
    pub refuses_condition: AtomicBool,
    /// Lists do not show manifests, as where they are late.
    pub lists_late: AtomicBool,
    /// Requests are taken and never answered, as by a process that was stopped.
    pub is_frozen: AtomicBool,
    /// Uploads of snapshot data wait until this is cleared. All other requests are served.
    pub blocks_images: AtomicBool,
    /// The number of uploads that have had to wait for `blocks_images`.
    pub blocked_images: AtomicU64,
    /// Milliseconds that pass before each request is looked at.
    pub delay: AtomicU64,
    /// Seconds that the store's clock is behind, as its lists show it.
    pub clock_behind: AtomicI64,
    /// Every second conditional write is answered with a conflict.
    pub conflicts: AtomicBool,
    /// Every second write is done, and answered with an error: whoever asked tries it again.
    pub loses_answers: AtomicBool,
    /// Writes without a checksum are refused, as by a bucket with a default retention.
    pub wants_checksum: AtomicBool,
    /// Writes with a checksum are refused.
    pub refuses_checksum: AtomicBool,
    /// What is absent is denied, as by Ceph under a policy that allows lists of a prefix.
    pub denies_absent: AtomicBool,
    /// The version that answers name, as a bucket that keeps versions does; empty for none.
    pub version: Mutex<&'static str>,
    refusal: Mutex<Option<Refusal>>,
    /// Lies: a yes to what was not done.
    pub lies: Lies,
    odd: AtomicBool,
}

impl Quirks {
    /// Refuses requests from now on; `None` ends it.
    ///
    /// # Panics
    /// When another thread panicked while it did this.
    pub fn refuse(&self, refusal: Option<Refusal>) {
        *self.refusal.lock().expect("no panic before") = refusal;
    }

    /// Delays an upload of snapshot data for as long as `blocks_images` is set.
    pub(crate) async fn wait_while_blocked(&self, method: &Method, path: &str) {
        let is_blocked = || self.blocks_images.load(Ordering::Relaxed);
        if method != Method::PUT || !path.contains("/images/") || !is_blocked() {
            return;
        }
        self.blocked_images.fetch_add(1, Ordering::Relaxed);
        while is_blocked() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// A list with the times of a clock that is behind, or without what is new.
    pub(crate) fn with_clock(&self, list: &str) -> String {
        let list = if self.lists_late.load(Ordering::Relaxed) {
            without_manifests(list)
        } else {
            list.to_owned()
        };
        const TAG: &str = "<LastModified>";
        let behind = TimeDelta::seconds(self.clock_behind.load(Ordering::Relaxed));
        let mut parts = list.split(TAG);
        let first = parts.next().unwrap_or_default().to_owned();
        parts.fold(first, |text, part| {
            let (time, rest) = part.split_once('<').expect("the end of a time");
            let time: DateTime<Utc> = time.parse().expect("a time");
            let time = (time - behind).to_rfc3339_opts(SecondsFormat::Millis, true);
            format!("{text}{TAG}{time}<{rest}")
        })
    }

    /// Whether the answer to a request that was carried out is lost.
    pub(crate) fn loses(&self, writes: bool) -> bool {
        let on = writes && self.loses_answers.load(Ordering::Relaxed);
        on && !self.odd.fetch_xor(true, Ordering::Relaxed)
    }

    /// The answer to whoever may not know what is absent.
    pub(crate) fn shown(&self, answer: Response<Body>) -> Response<Body> {
        let absent = answer.status() == StatusCode::NOT_FOUND;
        if absent && self.denies_absent.load(Ordering::Relaxed) {
            refusal(403, "AccessDenied", "")
        } else {
            answer
        }
    }

    /// What a bucket with versions adds to the server's own answer.
    pub(crate) fn add_version(&self, response: &mut Response<Body>) {
        let version = self.version.lock().map_or("", |version| *version);
        if !version.is_empty() {
            let value = HeaderValue::from_static(version);
            response.headers_mut().insert("x-amz-version-id", value);
        }
    }

    /// The answer in place of the server's own. `object` is the file of the object that is asked
    /// for.
    pub(crate) fn answer(
        &self,
        method: &Method,
        target: &str,
        headers: &HeaderMap,
        object: &Path,
    ) -> Option<Response<Body>> {
        let on = |switch: &AtomicBool| switch.load(Ordering::Relaxed);
        let conditional = headers.contains_key("if-none-match");
        let has_checksum = headers.keys().any(|name| name.as_str().starts_with("x-amz-checksum"));
        let writes = method == Method::PUT && !headers.contains_key("x-amz-copy-source");
        if writes && on(&self.wants_checksum) && !has_checksum {
            let more = "<Message>Content-MD5 OR x-amz-checksum- HTTP header is required for Put \
                        Object requests with Object Lock parameters</Message>";
            return Some(refusal(400, "InvalidRequest", more));
        }
        if on(&self.refuses_checksum) && has_checksum {
            let more = "<Message>Unsupported header 'x-amz-checksum-sha256' received</Message>";
            return Some(refusal(400, "InvalidRequest", more));
        }
        if conditional && on(&self.refuses_condition) {
            let more = "<Message>A header you provided implies functionality that is not \
                        implemented</Message><Header>If-None-Match</Header>";
            return Some(refusal(501, "NotImplemented", more));
        }
        if conditional && on(&self.conflicts) && !self.odd.fetch_xor(true, Ordering::Relaxed) {
            return Some(refusal(409, "ConditionalRequestConflict", ""));
        }
        if conditional && on(&self.ignores_condition) {
            // The store below keeps the condition; what is gone is in nobody's way.
            let _ = std::fs::remove_file(object);
        }
        let refused = self.refusal.lock().ok()?.clone()?;
        let meant = refused.method.as_ref().is_none_or(|one| one == method);
        (meant && target.contains(refused.part))
            .then(|| refusal(refused.status, refused.code, refused.more))
    }
}

/// A list without the entries of manifests.
fn without_manifests(list: &str) -> String {
    let (begin, end) = ("<Contents>", "</Contents>");
    let parts = list.split_inclusive(end).map(|part| match part.split_once(begin) {
        Some((before, entry)) if entry.contains("/manifests/") => before,
        _ => part,
    });
    parts.collect()
}

/// The words of an error under the status of a success.
pub(crate) fn error_as_success() -> Response<Body> {
    let mut response = refusal(200, "InternalError", "<Message>please try again</Message>");
    response.headers_mut().insert("etag", "\"x\"".parse().expect("a header"));
    response
}

/// That there is no such object.
pub(crate) fn no_such_key() -> Response<Body> {
    refusal(404, "NoSuchKey", "")
}

fn refusal(status: u16, code: &str, more: &str) -> Response<Body> {
    let text = format!("<Error><Code>{code}</Code>{more}<RequestId>TX0</RequestId></Error>");
    let mut response = Response::new(Body::from(text));
    *response.status_mut() = StatusCode::from_u16(status).expect("a status");
    response
}
