//! The fields of a query or a form.

use std::{borrow::Cow, time::Duration};

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderMap, header};
use wire::ErrorKind;
use zeroize::Zeroizing;

use crate::problem::Problem;

/// The maximum number of fields to parse. It fits the import form, which has a checkbox for each of up to 1,000
/// secrets.
const FIELDS_MAX: usize = 1064;
/// A browser has this long to send a form.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(30);

/// The name-value pairs of a query or form. Any value may be a secret, so all are zeroed on drop.
#[derive(Default)]
pub(crate) struct Fields(Vec<(String, Zeroizing<Vec<u8>>)>);

impl Fields {
    pub(crate) fn from_query(text: &[u8]) -> Self {
        Self::from_pairs(form_urlencoded::parse(text).take(FIELDS_MAX + 1))
    }

    pub(crate) fn from_pairs(pairs: impl Iterator<Item = (impl Into<String>, impl Into<String>)>) -> Self {
        Self(pairs.map(|(name, value)| (name.into(), Zeroizing::new(value.into().into_bytes()))).collect())
    }

    /// Reads a URL-encoded or multipart form.
    pub(crate) async fn from_body(headers: &HeaderMap, body: Body, bytes_max: usize) -> Result<Self, Problem> {
        let timed_out = |_| Problem::new(ErrorKind::DeadlineExceeded, "The upload timed out. No changes were made.");
        let too_large = |_| {
            Problem::new(
                ErrorKind::TooLarge,
                format!("The form exceeds {} KiB. No changes were made.", bytes_max >> 10),
            )
        };
        let bytes = tokio::time::timeout(UPLOAD_TIMEOUT, axum::body::to_bytes(body, bytes_max))
            .await
            .map_err(timed_out)?
            .map_err(too_large)?;

        let content_type =
            headers.get(header::CONTENT_TYPE).and_then(|content_type| content_type.to_str().ok()).unwrap_or_default();
        let fields = match multer::parse_boundary(content_type) {
            // Discard multer's error, which may quote the form.
            Ok(boundary) => {
                Self::from_parts(bytes, boundary).await.map_err(|_| Problem::invalid("", "The form data is invalid."))
            }
            Err(_) => Ok(Self::from_query(&bytes)),
        }?;

        if fields.0.len() > FIELDS_MAX {
            let message = format!("The form has more than {FIELDS_MAX} fields. No changes were made.");
            return Err(Problem::new(ErrorKind::TooLarge, message));
        }
        Ok(fields)
    }

    async fn from_parts(bytes: Bytes, boundary: String) -> multer::Result<Self> {
        let mut parts = multer::Multipart::new(futures::stream::iter([Ok::<_, std::io::Error>(bytes)]), boundary);
        let mut fields = Vec::new();
        while fields.len() <= FIELDS_MAX
            && let Some(part) = parts.next_field().await?
        {
            fields.push((part.name().unwrap_or_default().to_owned(), Zeroizing::new(part.bytes().await?.into())));
        }
        Ok(Self(fields))
    }

    /// Returns the value of the field `name`. If the name occurs several times, the last value wins, so a visible input
    /// can override a hidden input that holds the default.
    pub(crate) fn bytes(&self, name: &str) -> &[u8] {
        self.0.iter().rfind(|(key, _)| key == name).map_or(&[], |(_, value)| value)
    }

    /// Returns a field as trimmed text. Never use this for a secret value.
    pub(crate) fn text(&self, name: &str) -> String {
        String::from_utf8_lossy(self.bytes(name)).trim().to_owned()
    }

    /// Returns the text of a textarea as it was typed, by converting the browser's CRLF line breaks back to LF.
    pub(crate) fn lines(&self, name: &str) -> Vec<u8> {
        let sent = self.bytes(name);
        let is_added = |index: usize| sent[index..].starts_with(b"\r\n");
        sent.iter().enumerate().filter(|(index, _)| !is_added(*index)).map(|(_, byte)| *byte).collect()
    }

    pub(crate) fn words(&self, name: &str) -> Vec<String> {
        self.text(name).split([' ', ',']).filter(|word| !word.is_empty()).map(str::to_owned).collect()
    }

    pub(crate) fn all(&self, name: &str) -> Vec<String> {
        self.pairs().filter(|(key, _)| *key == name).map(|(_, value)| value.into_owned()).collect()
    }

    pub(crate) fn pairs(&self) -> impl Iterator<Item = (&str, Cow<'_, str>)> {
        self.0.iter().map(|(name, value)| (name.as_str(), String::from_utf8_lossy(value)))
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|(name, _)| name.as_str())
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        !self.bytes(name).is_empty()
    }

    /// Parses a field as a whole number. Returns `None` if the field is empty.
    pub(crate) fn number<N: std::str::FromStr>(&self, name: &'static str) -> Result<Option<N>, Problem> {
        let parse = |text: String| text.parse().map_err(|_| Problem::invalid(name, "Enter a whole number."));
        display::non_empty(self.text(name)).map(parse).transpose()
    }

    pub(crate) fn required_number<N: std::str::FromStr>(&self, name: &'static str) -> Result<N, Problem> {
        self.number(name)?.ok_or_else(|| Problem::invalid(name, "Enter a whole number."))
    }

    /// Reads a duration such as `90d`, in milliseconds. An empty field gives 0.
    pub(crate) fn duration(&self, name: &'static str) -> Result<u64, Problem> {
        let Some(text) = display::non_empty(self.text(name)) else { return Ok(0) };
        // Reject a zero duration, because the API would read 0 as "no limit".
        let millis = humantime::parse_duration(&text).ok().map(types::to_millis).filter(|millis| *millis > 0);
        millis.ok_or_else(|| Problem::invalid(name, "Enter a duration such as 90d or 12h, or leave the field empty."))
    }

    pub(crate) fn request_id(&self) -> String {
        self.text("request_id")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn textarea_converts_crlf_to_lf_and_keeps_other_whitespace() {
        let fields = Fields::from_query(b"value=+a%0D%0Ab%0Dc%0D%0A");
        assert_eq!(fields.lines("value"), b" a\nb\rc\n");
    }
}
