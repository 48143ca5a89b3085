//! Parses timestamps in bodies and queries, and describes them in the OpenAPI document.

use types::UnixMillis;
use utoipa::{
    PartialSchema, ToSchema,
    openapi::{
        KnownFormat, RefOr, SchemaFormat,
        schema::{AnyOfBuilder, ObjectBuilder, Schema, Type},
    },
};
use wire::parse::FieldError;

pub(super) fn instant(key: &str, text: &str) -> Result<UnixMillis, FieldError> {
    runtime::parse_time(text).map_err(|error| FieldError::new(key, error))
}

/// Reads an instant from a query. If the caller has not escaped the `+` of the offset, it arrives as a space.
pub(super) fn instant_in_query(key: &str, text: &str) -> Result<UnixMillis, FieldError> {
    instant(key, text).or_else(|error| match text.rsplit_once(' ') {
        Some((time, offset)) if time.contains(':') => instant(key, &format!("{time}+{offset}")).map_err(|_| error),
        _ => Err(error),
    })
}

/// The OpenAPI schema of a timestamp.
pub(super) enum Instant {}

impl PartialSchema for Instant {
    fn schema() -> RefOr<Schema> {
        let text =
            |format| ObjectBuilder::new().schema_type(Type::String).format(Some(SchemaFormat::KnownFormat(format)));
        AnyOfBuilder::new().item(text(KnownFormat::Date)).item(text(KnownFormat::DateTime)).into()
    }
}

impl ToSchema for Instant {}
