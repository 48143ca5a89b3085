//! Parses the query string of a request.

use wire::parse::FieldError;

use crate::error::ApiError;

/// The default page size.
const PER_PAGE: u64 = 20;
const PER_PAGE_MAX: u64 = 100;

/// The parameters of a query. Those that a route does not know are ignored.
#[derive(Debug, Default)]
pub(super) struct Query {
    pairs: Vec<(String, String)>,
    /// Pages are counted from 1.
    pub(super) page: u64,
    pub(super) per_page: u64,
}

impl Query {
    pub(super) fn from_text(text: &str) -> Result<Self, ApiError> {
        let pairs: Vec<(String, String)> = form_urlencoded::parse(text.as_bytes()).into_owned().collect();
        let mut query = Self { pairs, page: 1, per_page: PER_PAGE };
        query.page = query.number("page")?.unwrap_or(1).max(1);
        query.per_page = query.number("per_page")?.unwrap_or(PER_PAGE).clamp(1, PER_PAGE_MAX);
        Ok(query)
    }

    /// Returns the value of a parameter. An empty value counts as none. If there are several, the last one counts.
    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.pairs
            .iter()
            .rev()
            .find(|(name, _)| name == key)
            .map(|(_, value)| value.as_str())
            .filter(|value| !value.is_empty())
    }

    /// Returns all values of a parameter that may be repeated or comma-separated.
    pub(super) fn all(&self, key: &str) -> Vec<String> {
        let values = self.pairs.iter().filter(|(name, _)| name.strip_suffix("[]").unwrap_or(name) == key);
        values
            .flat_map(|(_, value)| value.split(','))
            .map(str::trim)
            .filter(|value| !value.is_empty())
            .map(str::to_owned)
            .collect()
    }

    /// Parses a boolean parameter, which defaults to false.
    pub(super) fn flag(&self, key: &str) -> Result<bool, ApiError> {
        match self.get(key) {
            None | Some("false" | "0") => Ok(false),
            Some("true" | "1") => Ok(true),
            Some(_) => Err(FieldError::new(key, "must be true or false").into()),
        }
    }

    /// Parses a number, saturating at `u64::MAX`. Saturation is harmless: a page number that large is past the end of
    /// any list, and a page size that large is above every limit.
    pub(super) fn number(&self, key: &str) -> Result<Option<u64>, ApiError> {
        let Some(text) = self.get(key) else { return Ok(None) };
        if !text.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(FieldError::new(key, "must be a non-negative integer").into());
        }
        Ok(Some(text.parse().unwrap_or(u64::MAX)))
    }

    pub(super) fn is_descending(&self) -> Result<bool, ApiError> {
        match self.get("direction") {
            None | Some("asc") => Ok(false),
            Some("desc") => Ok(true),
            Some(_) => Err(FieldError::new("direction", "must be asc or desc").into()),
        }
    }
}
