//! Bodies of the type `multipart/form-data`, in which wrangler sends and reads scripts.

use axum::body::Body;
use bytes::Bytes;
use futures::stream;
use http::{HeaderName, HeaderValue, Response, header};
use multer::Multipart;

use crate::api::rest::{answer::Failure, ask::Ask, body};

/// Separates the parts of an answer. A script is very unlikely to contain it.
const BOUNDARY: &str = "cinnabar-5f1d0e7bb5c44a2f9c8e2f1f6f0a7d35";
/// Names the part of an answer that is the main module.
const ENTRYPOINT: HeaderName = HeaderName::from_static("cf-entrypoint");

pub(super) struct Part {
    pub(super) name: String,
    pub(super) content_type: String,
    pub(super) content: Bytes,
}

/// Reads the parts of a request.
pub(super) async fn read(ask: &Ask) -> Result<Vec<Part>, Failure> {
    let broken = |error: multer::Error| Failure::from(body::malformed(error));
    let boundary = multer::parse_boundary(&ask.content_type).map_err(broken)?;
    let content = Bytes::copy_from_slice(&ask.body);
    let mut fields = Multipart::new(stream::once(std::future::ready(Ok::<_, std::convert::Infallible>(content))), boundary);
    let mut parts = Vec::new();
    while let Some(field) = fields.next_field().await.map_err(broken)? {
        let content_type = field.headers().get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default().to_owned();
        let name = field.name().unwrap_or_default().to_owned();
        parts.push(Part { name, content_type, content: field.bytes().await.map_err(broken)? });
    }
    Ok(parts)
}

/// Answers with parts, one of which is the main module.
pub(super) fn answer(main: &str, parts: &[Part]) -> Response<Body> {
    let mut body = Vec::new();
    for Part { name, content_type, content } in parts {
        // Escape the name as browsers do.
        let name = name.replace('"', "%22").replace('\r', "%0D").replace('\n', "%0A");
        body.extend_from_slice(
            format!(
                "--{BOUNDARY}\r\nContent-Disposition: form-data; name=\"{name}\"; filename=\"{name}\"\r\nContent-Type: {content_type}\r\n\r\n"
            )
            .as_bytes(),
        );
        body.extend_from_slice(content);
        body.extend_from_slice(b"\r\n");
    }
    body.extend_from_slice(format!("--{BOUNDARY}--\r\n").as_bytes());
    let mut answer = Response::new(Body::from(body));
    let kind = HeaderValue::try_from(format!("multipart/form-data; boundary={BOUNDARY}"));
    answer.headers_mut().extend(kind.ok().map(|kind| (header::CONTENT_TYPE, kind)));
    answer.headers_mut().extend(HeaderValue::try_from(main).ok().map(|main| (ENTRYPOINT, main)));
    answer
}
