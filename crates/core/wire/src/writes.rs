//! The fields of `Secrets.Write` that a node of 0.4.0 does not know. It would ignore them, and so publish a candidate
//! or skip a precondition.

use crate::v1;

impl v1::WriteSecretsRequest {
    /// Returns the name of a field that is set, and that a node of 0.4.0 would ignore.
    pub fn find_new_field(&self) -> Option<&'static str> {
        if self.lost_access_tag.is_some() {
            return Some("lost_access_tag");
        }
        if self.delete.iter().any(|deletion| !deletion.secret.is_empty()) {
            return Some("secret");
        }
        self.put.iter().find_map(find_new_field)
    }
}

fn find_new_field(put: &v1::SecretPut) -> Option<&'static str> {
    let fields = [
        ("expect_version", put.expect_version.is_some()),
        ("candidate", put.candidate),
        ("field", put.field.is_some()),
        ("remove_field", put.remove_field),
        ("json_object", put.json_object),
        ("version", put.version != 0),
        ("reminder", put.reminder.is_some()),
        ("secret", !put.secret.is_empty()),
    ];
    fields.into_iter().find(|(_, is_set)| *is_set).map(|(name, _)| name)
}
