//! Fuzzes the parsers for Vault client requests, and for Vault's responses during an import.

use import_file::{fields::Fields, vault};
use lookup_server::vault::{Login, Mounts, Route, parse_capability_paths};
use runtime::config::VaultMounts;
use types::vault_path::KvVersion;

use super::{Outcome, Target};

pub(super) const TARGETS: &[Target] = &[
    Target::new("vault_request", request_seeds, fuzz_request)
        .with_words(&["/", "%2F", "%FF", "..", "?list=true", "data", "metadata", "role.", "_x", "--"])
        .with_limits(8192, 1 << 20),
    Target::new("vault_response", response_seeds, fuzz_response)
        .with_words(&["\"data\":", "{", "}", "null", ",", "\\u", " "])
        .with_limits(2048, 1 << 20),
];

fn request_seeds() -> Vec<Vec<u8>> {
    [
        "GET /v1/team/kv/data/a%C3%BC?version=2",
        "LIST /v1/old/a/",
        "PUT /v1/auth/a/b/login",
        "HEAD /v1/sys/health?sealedcode=299",
        r#"{"role":"web","jwt":"eyJ.a.b"}"#,
        r#"{"role_id":"web","secret_id":"cbc_a"}"#,
        r#"{"paths":["old/a"]}"#,
    ]
    .map(Vec::from)
    .into()
}

fn fuzz_request(bytes: &[u8]) -> Outcome {
    let text = String::from_utf8_lossy(bytes);
    assert_eq!(Login::from_token(&text).to_token(), text);

    let mounts = Mounts {
        configured: &VaultMounts { kv1_mounts: vec!["old".into()], kv2_mounts: Vec::new() },
        recorded: &[("team/kv".to_owned(), KvVersion::Two)].into(),
    };
    let parsed = match text.split_once(' ').and_then(|(method, uri)| method.parse().ok().zip(uri.parse().ok())) {
        Some((method, uri)) => Route::parse(&method, &uri).and_then(|route| {
            if let Route::Kv(request) = &route
                && let (_, path) = request.resolve(mounts)?
                && types::vault_path::is_valid(&path)
            {
                assert_eq!(types::vault_path::from_name(&types::vault_path::to_name(&path)), path);
            }
            Ok(format!("{:?}", std::mem::discriminant(&route)))
        }),
        None if parse_capability_paths(bytes).is_ok() => Ok("capabilities".to_owned()),
        None => Login::from_body(bytes).map(|_| "login".to_owned()),
    };

    assert!(!parsed.as_ref().is_err_and(|rejection| rejection.status == 404), "a client would delete its copy");
    parsed.map_or_else(|rejection| Outcome::Rejected(rejection.errors.concat()), Outcome::Read)
}

fn response_seeds() -> Vec<Vec<u8>> {
    [
        r#"{"lease_duration":0,"data":{"data":{"a":1.10},"metadata":{"version":2}}}"#,
        r#"{"data":{"keys":["a/"],"path":"kv/","type":"kv","options":{"version":"2"}}}"#,
        r#"{"errors":[]}"#,
    ]
    .map(Vec::from)
    .into()
}

fn fuzz_response(bytes: &[u8]) -> Outcome {
    let text = String::from_utf8_lossy(bytes);
    let secret = vault::read_secret(&text, true).map(|secret| secret.fields);
    if let Some(fields) = secret {
        let unversioned = format!(r#"{{ "data" : {fields} }}"#);
        assert_eq!(vault::read_secret(&unversioned, false), Some(vault::Secret { fields, ..Default::default() }));
    }

    if let Ok(fields) = Fields::parse(bytes) {
        let changed = fields.encode_with("\"new", Some("text"));
        let changed = Fields::parse(&changed).expect("a changed object is an object");
        assert_eq!(changed.read("data"), fields.read("data"));
    }

    let found = [
        secret.is_some(),
        vault::read_mount(&text).is_some(),
        vault::read_keys(&text).is_some(),
        vault::is_absent(&text),
    ];
    if found.contains(&true) {
        Outcome::Read(format!("{found:?}"))
    } else {
        Outcome::Rejected("another shape".to_owned())
    }
}
