//! REST and the CLI accept the same time formats, with the same meaning.

use std::path::Path;

use serde_json::json;
use tests::{clients::Rest, support::dev::Dev};

const MORNING: Option<&str> = Some("2026-11-22T09:30:00Z");

/// Each text with its meaning. `None` means that it is rejected.
const TIMES: &[(&str, Option<&str>)] = &[
    ("2026-11-22T09:30:00Z", MORNING),
    ("2026-11-21T23:30:00.25-10:00", MORNING),
    ("2026-11-22t09:30:00z", MORNING),
    ("2026-11-22 09:30", MORNING),
    ("2026-11-22T11:30+0200", MORNING),
    // `date -Iseconds`, `date -Ins`, `date --rfc-3339=ns` and `date -R`.
    ("2026-11-22T11:00:00+01:30", MORNING),
    ("2026-11-22T09:30:00,123456789+00:00", MORNING),
    ("2026-11-22 11:30:00.123456789+02:00", MORNING),
    ("Sun, 22 Nov 2026 11:30:00 +0200", MORNING),
    // Python's `isoformat()` and `str(datetime)`.
    ("2026-11-22T09:30:00.123456", MORNING),
    ("2026-11-22 09:30:00.123456+00:00", MORNING),
    // JavaScript's `toISOString()` and `toUTCString()`.
    ("2026-11-22T09:30:00.000Z", MORNING),
    ("Sun, 22 Nov 2026 09:30:00 GMT", MORNING),
    // PostgreSQL, Git and Ruby.
    ("2026-11-22 11:30:00.5+02", MORNING),
    ("2026-11-22 04:30:00 -0500", MORNING),
    ("2026-11-22 09:30:00 UTC", MORNING),
    ("2020-01-01", Some("2020-01-01T00:00:00Z")),
    ("1969-12-31", Some("1970-01-01T00:00:00Z")),
    ("9999-12-31T23:59:59Z", Some("9999-12-31T23:59:59Z")),
    ("2027-02-29", None),
    ("2026-11-22T25:00:00Z", None),
    ("11/22/2026", None),
];

#[tokio::test]
async fn rest_and_cli_parse_times_identically() {
    let mut dev = Dev::new();
    dev.serve().await;
    let cli = dev.cli();
    let context = cli_core::Contexts::load(Path::new(&dev.path("contexts.toml"))).unwrap().contexts["dev"].clone();
    let mut rest = Rest::new(context.control.parse().unwrap(), &context.ca, &context.token);
    let account = format!("/client/v4/accounts/{}", context.account.unwrap());
    let secret = format!("{account}/secrets_store/stores/default/secrets/GREETING");

    for &(text, meaning) in TIMES {
        let patched = rest.request("PATCH", &secret, &json!({"expires": text})).await;
        // People paste a time into a URL without escaping its `+`.
        let searched = rest
            .get(&format!("{account}/logs/audit?since={}&before=9999-12-31T23:59:59.999Z", text.replace(' ', "%20")))
            .await;
        let edit = ["--format", "json", "secret", "edit", "default/GREETING", "--expires", text];

        match meaning {
            Some(meaning) => {
                // REST also shows the fraction of the second.
                assert_eq!(patched.result()["expires"].as_str().unwrap()[..19], meaning[..19], "{text}");
                assert_eq!(searched.status, 200, "{text}");
                rest.request("PATCH", &secret, &json!({"expires": ""})).await.result();
                assert_eq!(cli.ok(&edit).await.json()["expires"], meaning, "{text}");
            }
            None => {
                assert_eq!((patched.status, searched.status), (400, 400), "{text}");
                cli.expect(2, &edit).await;
                cli.expect(2, &["audit", "list", "--since", text]).await;
            }
        }
    }

    for (before, is_empty) in [("1970-01-01", true), ("9999-01-01 09:30+02", false)] {
        let page = cli.ok(&["--format", "json", "audit", "list", "--before", before]).await.json();
        assert_eq!(page["entries"].as_array().unwrap().is_empty(), is_empty, "{before}");
    }
}
