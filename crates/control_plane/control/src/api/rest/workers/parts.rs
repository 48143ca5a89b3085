//! Bodies of the type `multipart/form-data`, in which wrangler sends and reads scripts.

use axum::body::Body;
use bytes::Bytes;
use futures::stream;
use http::{HeaderName, HeaderValue, Response, header};
use multer::Multipart;
use serde::de::DeserializeOwned;
use state::limits::WORKER_MODULES_MAX;
use wire::ErrorKind;

use crate::{
    api::rest::{body, request::RestRequest, response::Failure},
    error::ApiError,
};

/// Separates the parts of a response. A script is very unlikely to contain it.
const BOUNDARY: &str = "cinnabar-5f1d0e7bb5c44a2f9c8e2f1f6f0a7d35";
/// The response header that says which part is the script's main module.
const ENTRYPOINT: HeaderName = HeaderName::from_static("cf-entrypoint");

/// The maximum number of parts in a body: two per module, because each module may come with a source map.
const PARTS_MAX: usize = 2 * WORKER_MODULES_MAX;
/// The maximum size of the JSON part with the settings. It has its own limit because parsed JSON takes up to forty
/// times its size in memory.
const HEAD_BYTES_MAX: usize = 1 << 20;

pub(super) struct Part {
    pub(super) name: String,
    /// The part's file name, which may be empty.
    pub(super) file_name: String,
    pub(super) content_type: String,
    pub(super) content: Bytes,
}

/// Consumes a request's multipart body. Returns the part named `head`, parsed as JSON, and the other parts.
pub(super) async fn read<T: DeserializeOwned>(
    request: &mut RestRequest,
    head: &str,
) -> Result<(T, Vec<Part>), Failure> {
    let invalid = |error: multer::Error| Failure::from(body::malformed(error));
    let too_large = |message: String| Failure::from(ApiError::new(ErrorKind::TooLarge, message));

    let boundary = multer::parse_boundary(&request.content_type).map_err(invalid)?;
    let content = Bytes::from_owner(std::mem::take(&mut request.body));
    let mut fields =
        Multipart::new(stream::once(std::future::ready(Ok::<_, std::convert::Infallible>(content))), boundary);

    let mut parsed = None;
    let mut parts = Vec::new();
    while let Some(field) = fields.next_field().await.map_err(invalid)? {
        if field.index() > PARTS_MAX {
            return Err(too_large(format!(
                "the script has too many modules; at most {WORKER_MODULES_MAX} are allowed"
            )));
        }

        let content_type = field
            .headers()
            .get(header::CONTENT_TYPE)
            .and_then(|kind| kind.to_str().ok())
            .unwrap_or_default()
            .to_owned();
        let [name, file_name] = [field.name(), field.file_name()].map(|name| name.unwrap_or_default().to_owned());
        let content = field.bytes().await.map_err(invalid)?;

        if name != head {
            parts.push(Part { name, file_name, content_type, content });
        } else if content.len() > HEAD_BYTES_MAX {
            return Err(too_large(format!(
                "the part `{head}` has {} bytes; at most {HEAD_BYTES_MAX} are allowed",
                content.len()
            )));
        } else {
            parsed = Some(body::json(&content)?);
        }
    }

    Ok((parsed.ok_or_else(|| body::malformed(format_args!("the part `{head}` is missing")))?, parts))
}

/// Builds a multipart response in which the part `main` is the main module.
pub(super) fn build_response(main: &str, parts: &[Part]) -> Response<Body> {
    let mut body = Vec::new();
    for Part { name, content_type, content, .. } in parts {
        // Escape the name as browsers do.
        let name = name.replace('"', "%22").replace('\r', "%0D").replace('\n', "%0A");
        body.extend_from_slice(
            format!(
                "--{BOUNDARY}\r\nContent-Disposition: form-data; name=\"{name}\"; filename=\"{name}\"\r\n\
                 Content-Type: {content_type}\r\n\r\n"
            )
            .as_bytes(),
        );
        body.extend_from_slice(content);
        body.extend_from_slice(b"\r\n");
    }
    body.extend_from_slice(format!("--{BOUNDARY}--\r\n").as_bytes());

    let mut response = Response::new(Body::from(body));
    let kind = HeaderValue::try_from(format!("multipart/form-data; boundary={BOUNDARY}"));
    response.headers_mut().extend(kind.ok().map(|kind| (header::CONTENT_TYPE, kind)));
    response.headers_mut().extend(HeaderValue::try_from(main).ok().map(|main| (ENTRYPOINT, main)));
    response
}
