//! Each test covers a bug that another gateway has had. Checking that no key is logged needs a separate process, so
//! that test is in the `tests` crate.

use futures::FutureExt;
use tokio::net::TcpListener;

use crate::fixture::{CANDIDATE, CHAT, CHUNKED, Fixture, KEY, OUTGOING, SHOP, assert_rejection};

fn has_piece_of_key(text: &str) -> bool {
    let text = text.to_lowercase();
    let key = KEY.to_lowercase();
    (0..=key.len() - 8).any(|at| text.contains(&key[at..at + 8]))
}

#[tokio::test]
async fn key_echoed_in_an_error_never_reaches_the_caller() {
    let fixture = Fixture::start("").await;
    let piece = &KEY[5..15];

    for status in [401, 403, 407] {
        let response =
            fixture.relay(&format!("{status} {piece}"), &format!("x-hint: {piece}\r\n"), "wrong key sk-Q...H8mB").await;
        assert_rejection(&response, status, "key_refused");
        assert!(!has_piece_of_key(&response) && !response.contains("H8mB"), "{response}");
    }

    let headers = format!("x-echo: Bearer {KEY}\r\n{KEY}: 1\r\nset-cookie: session=1\r\nx-request-id: 7\r\n");
    let response = fixture.relay(&format!("402 {KEY}"), &headers, &format!("{KEY} has no credit")).await;
    assert!(
        response.starts_with("HTTP/1.1 402 Payment Required\r\n") && response.ends_with("**** has no credit"),
        "{response}"
    );
    assert!(
        !has_piece_of_key(&response) && !response.contains("set-cookie") && response.contains("x-request-id: 7"),
        "{response}"
    );
}

#[tokio::test]
async fn rollout_candidate_fails_on_401_and_survives_403() {
    for (key, status, next) in
        [(CANDIDATE, "401 No", KEY), (CANDIDATE, "403 No", CANDIDATE), ("sk-ordinary", "401 No", "sk-ordinary")]
    {
        let fixture = Fixture::start("").await;
        fixture.store("main_openai_default", key);
        fixture.relay(status, "", "").await;

        let _caller = fixture.call(CHAT, "").await;
        let (_, head) = fixture.accept().await;
        assert!(head.contains(next), "{key} {status}: {head}");
    }
}

/// The upstream echoes the caller's guess in a header, in the body, and at the end of a chunk.
#[tokio::test]
async fn caller_cannot_guess_the_key_from_masked_responses() {
    let fixture = Fixture::start("").await;
    let echo = async |guess: &str| {
        let mut caller = fixture.call(CHAT, "").await;
        let (mut upstream, _) = fixture.accept().await;
        upstream.respond("404 Not Found", &format!("{CHUNKED}date: today\r\nx-request-id: {guess}\r\n")).await;
        upstream.send_chunk(&format!("no model {guess}, none: {guess}")).await;
        let start = caller.read_through("none: ").await;
        upstream.send_chunk("").await;
        format!("{start}{}", caller.read_to_end().await).replace(guess, "GUESS")
    };

    for right in [&KEY[..4], &KEY[..12], &KEY[..KEY.len() - 1], &KEY[1..]] {
        assert_eq!(echo(right).await, echo(&format!("{}z", &right[..right.len() - 1])).await);
    }
}

#[tokio::test]
async fn range_requests_are_not_forwarded() {
    let fixture = Fixture::start("").await;
    let caller = fixture.call(CHAT, "range: bytes=0-9\r\nif-range: 1\r\n").await;
    let (mut upstream, head) = fixture.accept().await;
    assert!(!head.contains("range"), "{head}");

    upstream.respond("206 Partial Content", "").await;
    caller.expect_rejection(502, "encoded").await;
}

#[tokio::test]
async fn echoed_key_is_masked_across_chunks() {
    let fixture = Fixture::start("").await;
    let stars = "*".repeat(KEY.len());
    let response = fixture.relay("200 OK", &format!("x-echo: {KEY}\r\n"), &format!("{KEY} begins with sk-")).await;
    assert!(
        !has_piece_of_key(&response) && response.ends_with(&format!("\r\n\r\n{stars} begins with sk-")),
        "{response}"
    );

    let (mut caller, mut upstream) = fixture.open_stream().await;
    upstream.send_chunk(&format!("you sent {}", &KEY[..12])).await;
    caller.read_through("you sent \r\n").await;
    upstream.send_chunk(&format!("{}, sk", &KEY[12..])).await;
    upstream.send(&format!("0\r\nx-trailer: {KEY}\r\n\r\n")).await;
    assert_eq!(caller.read_to_end().await, format!("19\r\n{stars}, \r\n2\r\nsk\r\n0\r\n\r\n"));
}

#[tokio::test]
async fn request_cannot_select_the_upstream_host() {
    let fixture = Fixture::start("").await;
    let other = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let own = fixture.upstream.local_addr().unwrap();
    let elsewhere = other.local_addr().unwrap();

    for (line, path) in [
        (format!("GET http://{elsewhere}PREFIX/openai/models"), "/v1/models".to_owned()),
        (format!("GET /openai/models/@{elsewhere}"), format!("/v1/models/@{elsewhere}")),
    ] {
        let _caller = fixture.call(&line, &format!("host: {elsewhere}\r\nx-forwarded-host: {elsewhere}\r\n")).await;
        let (_, head) = fixture.accept().await;
        let (first, headers) = head.split_once("\r\n").unwrap();
        assert_eq!(first, format!("GET {path} HTTP/1.1"));
        assert!(headers.contains(&format!("host: {own}\r\n")) && !headers.contains(&elsewhere.to_string()), "{head}");
    }

    fixture.call(&format!("GET /openai@{elsewhere}/models"), "").await.expect_rejection(404, "no_upstream").await;
    assert!(other.accept().now_or_never().is_none());
}

#[tokio::test]
async fn redirect_is_neither_followed_nor_forwarded() {
    let fixture = Fixture::start("").await;
    let other = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let location = format!("location: http://{}/?key={KEY}\r\n", other.local_addr().unwrap());

    let response = fixture.relay("307 Temporary Redirect", &location, "").await;
    assert_rejection(&response, 502, "redirected");
    assert!(!response.contains("location") && response.contains("x-should-retry: false"), "{response}");
    assert!(other.accept().now_or_never().is_none());

    assert!(fixture.relay("304 Not Modified", "", "").await.starts_with("HTTP/1.1 304 "));
}

#[tokio::test]
async fn encoded_path_cannot_bypass_the_allowlist() {
    let fixture = Fixture::start("").await;
    for escape in [
        "../keys",
        "%2e%2E/keys",
        "a%2f..%2f..%2fkeys",
        "%252e%252e/keys",
        "..%5ckeys",
        "a\\b",
        "..;/keys",
        "%c0%ae",
        "a%00",
        "%",
    ] {
        fixture.call(&format!("GET /openai/models/{escape}"), "").await.expect_rejection(400, "bad_path").await;
    }

    for line in
        ["GET /openai/organization/admin_api_keys", "DELETE /openai/models/a", "POST /openai/chat%2Fcompletions"]
    {
        fixture.call(line, "").await.expect_rejection(403, "path_not_allowed").await;
    }

    let _caller =
        fixture.call("GET /openai/v1/models/meta%2Fllama:3?a=%2F", "x-http-method-override: DELETE\r\n").await;
    let (_, head) = fixture.accept().await;
    assert!(head.starts_with("GET /v1/models/meta%2Fllama:3?a=%2F HTTP/1.1\r\n") && !head.contains("DELETE"), "{head}");
}

#[tokio::test]
async fn method_overrides_never_reach_the_upstream() {
    let fixture = Fixture::start("").await;
    for query in [
        "_method=PUT",
        "a=1&%24HTTPMethod=PUT",
        "a=1;_HttpMethod=PUT",
        ".method=PUT",
        "x-http-method-override=PUT",
        "$userProject=a",
    ] {
        fixture.call(&format!("GET /openai/models?{query}"), "").await.expect_rejection(400, "bad_path").await;
    }

    let headers = "x_http_method_override: PUT\r\nx_forwarded-for: PUT\r\nopenai_project: PUT\r\nsession_id: 7\r\n";
    let _caller = fixture.call("GET /openai/models?method=card&a=_method", headers).await;
    let (_, head) = fixture.accept().await;
    assert!(
        head.starts_with("GET /v1/models?method=card&a=_method ")
            && head.contains("session_id: 7")
            && !head.contains("PUT"),
        "{head}"
    );
}

#[tokio::test]
async fn chunked_get_body_is_forwarded() {
    let fixture = Fixture::start("").await;
    let mut caller = fixture.call("GET /openai/models", CHUNKED).await;
    caller.send_chunk("filter").await;
    fixture.accept().await.0.read_through("filter").await;
}

#[tokio::test]
async fn interrupted_large_upload_is_not_retryable() {
    let fixture = Fixture::start("").await;
    let mut caller = fixture.call(CHAT, "content-length: 8000000\r\n").await;
    let (mut upstream, _) = fixture.accept().await;

    let start = format!("{}end", "x".repeat(70_000));
    tokio::join!(caller.send(&start), upstream.read_through("end"));
    drop(upstream);

    assert!(caller.expect_rejection(502, "upload_cut").await.contains("x-should-retry: false"));
}

#[tokio::test]
async fn caller_receives_the_error_when_upstream_aborts_an_upload() {
    let fixture = Fixture::start("").await;
    let mut caller = fixture.call(CHAT, "content-length: 8000000\r\n").await;
    let (mut upstream, _) = fixture.accept().await;
    caller.send(&"x".repeat(30_000)).await;
    upstream.read_through("x").await;

    upstream.respond("413 Too Large", "content-length: 0\r\n").await;
    // Closing with unread bytes resets the connection.
    drop(upstream);

    assert!(caller.read_to_end().await.starts_with("HTTP/1.1 413 "));
}

#[tokio::test]
async fn connection_is_not_reused_near_its_keep_alive_timeout() {
    let fixture = Fixture::start("").await;
    let caller = fixture.call(CHAT, "").await;
    let (mut first, _) = fixture.accept().await;
    first.send("HTTP/1.1 200 OK\r\nkeep-alive: timeout=1, max=100\r\ncontent-length: 2\r\n\r\nok").await;
    assert!(caller.read_to_end().await.ends_with("ok"));

    let _next = fixture.call(CHAT, "").await;
    fixture.accept().await;
}

#[tokio::test]
async fn compression_is_neither_requested_nor_accepted() {
    let fixture = Fixture::start("").await;
    for encoding in ["content-encoding: gzip\r\n", "transfer-encoding: gzip, chunked\r\n"] {
        let caller = fixture.call(CHAT, "accept-encoding: gzip, br\r\n").await;
        let (mut upstream, head) = fixture.accept().await;
        assert!(head.contains("accept-encoding: identity\r\n") && !head.contains("gzip"), "{head}");
        upstream.respond("200 OK", encoding).await;
        caller.expect_rejection(502, "encoded").await;
    }
}

/// Each side sends its next chunk only after the other has received the previous one, so buffering would stall.
#[tokio::test]
async fn chunks_are_streamed_unbuffered_in_both_directions() {
    let fixture = Fixture::start("").await;
    let mut caller = fixture.call(CHAT, CHUNKED).await;
    let (mut upstream, _) = fixture.accept().await;
    upstream.respond("200 OK", CHUNKED).await;

    for text in ["data: 1\n\n", "data: 2\n\n"] {
        caller.send_chunk(text).await;
        upstream.read_through(text).await;
        upstream.send_chunk(text).await;
        caller.read_through(text).await;
    }
}

#[tokio::test]
async fn active_stream_outlives_the_idle_timeout() {
    let fixture = Fixture::start("[limits]\nidle_timeout = '1s'").await;
    let (mut caller, mut upstream) = fixture.open_stream().await;
    let stalled = fixture.call(CHAT, "").await;

    let mut ticks = tokio::time::interval(std::time::Duration::from_millis(100));
    for _ in 0..25 {
        ticks.tick().await;
        upstream.send_chunk("more\n").await;
        caller.read_through("more\n\r\n").await;
    }

    stalled.expect_rejection(504, "idle").await;
    assert_eq!(caller.read_to_end().await, "", "a stalled stream is aborted without a final chunk");
}

#[tokio::test]
async fn aborting_either_connection_aborts_the_other() {
    let fixture = Fixture::start("").await;
    let (caller, mut upstream) = fixture.open_stream().await;
    upstream.send_chunk("data: 1\n\n").await;
    drop(upstream);
    assert_eq!(caller.read_to_end().await, "9\r\ndata: 1\n\n\r\n", "the last chunk is missing");

    let mut caller = fixture.call(CHAT, CHUNKED).await;
    let (mut upstream, _) = fixture.accept().await;
    caller.send_chunk("half").await;
    upstream.read_through("half\r\n").await;
    drop(caller);
    assert_eq!(upstream.read_to_end().await, "");
}

#[tokio::test]
async fn caller_disconnect_cancels_the_upstream_request() {
    let fixture = Fixture::start("").await;
    let caller = fixture.call(CHAT, "").await;
    let (upstream, _) = fixture.accept().await;
    drop(caller);
    upstream.read_to_end().await;

    let (caller, upstream) = fixture.open_stream().await;
    drop(caller);
    upstream.read_to_end().await;
}

#[tokio::test]
async fn caller_token_is_stripped_from_every_api_key_header() {
    let fixture = Fixture::start("").await;
    let others = format!(
        "x-copy: token={SHOP}\r\ncookie: a=1\r\ncf-aig-metadata: 1\r\nx-forwarded-for: 1\r\nopenai-organization: \
         1\r\nopenai-project: 1\r\nconnection: x-hop\r\nx-hop: 1\r\nx-cipher: aes_cbc_mode\r\n"
    );

    for name in ["cf-aig-authorization: Bearer", "authorization: Bearer", "x-api-key:", "x-goog-api-key:", "api-key:"] {
        let _caller = fixture.call_with(CHAT, &format!("{name} {SHOP}\r\n{others}")).await;
        let (_, head) = fixture.accept().await;

        let mut lines: Vec<_> = head.trim_end().lines().skip(1).filter(|line| !line.starts_with("host: ")).collect();
        lines.sort_unstable();
        assert_eq!(
            lines,
            ["accept-encoding: identity", &format!("authorization: Bearer {KEY}"), "x-cipher: aes_cbc_mode"],
            "{name}"
        );
    }
}

#[tokio::test]
async fn token_in_the_url_is_rejected() {
    let fixture = Fixture::start("").await;
    for address in [format!("?key={SHOP}"), format!("/{}", SHOP.replace('_', "%5F"))] {
        let response =
            fixture.call(&format!("GET /openai/models{address}"), "").await.expect_rejection(400, "bad_path").await;
        assert!(!response.contains("shop0"), "{response}");
    }

    fixture.assert_upstream_untouched().await;
}

#[tokio::test]
async fn stored_key_with_embedded_control_bytes_is_rejected() {
    let fixture = Fixture::start("").await;
    for unusable in [format!("{KEY}\r\nx-more: 1"), format!("{KEY}\0"), "\n".to_owned()] {
        fixture.store("main_openai_default", &unusable);
        let response = fixture.call(CHAT, "").await.expect_rejection(424, "key_unusable").await;
        assert!(response.contains("default/main_openai_default") && !has_piece_of_key(&response), "{response}");
    }

    fixture.store("main_openai_default", &format!("{KEY}\r\n"));
    let _caller = fixture.call(CHAT, "").await;
    assert!(fixture.accept().await.1.contains(&format!("authorization: Bearer {KEY}\r\n")));
}

#[tokio::test]
async fn permanent_errors_are_not_retryable() {
    let fixture = Fixture::start("").await;
    let response = fixture.call(CHAT, "cf-aig-byok-alias: team\r\n").await.expect_rejection(424, "key_missing").await;
    assert!(
        response.contains("x-should-retry: false")
            && response.contains("secret create default/main_openai_team --scope ai_gateway")
    );

    fixture.call("GET /openai/responses", "upgrade: websocket\r\n").await.expect_rejection(400, "websocket").await;

    let caller = fixture.call(CHAT, "").await;
    drop(fixture.accept().await);
    assert!(!caller.expect_rejection(502, "unreachable").await.contains("x-should-retry"), "may be transient");
    fixture.assert_upstream_untouched().await;
}

#[tokio::test]
async fn keys_are_read_from_one_consistent_state() {
    let rule = "headers = { id = '{ID}', secret = '{SECRET}' }\nallow = ['GET /']\ncallers = ['*']";
    let fixture = Fixture::start(&format!("[[upstream]]\nname = 'pair'\nurl = 'http://127.0.0.1:PORT'\n{rule}")).await;
    fixture.store("ID", OUTGOING);
    fixture.store("SECRET", OUTGOING);

    let _caller = fixture.call("GET /pair/", "").await;
    let (_, head) = fixture.accept().await;
    assert_eq!(head.matches(KEY).count(), 2, "{head}");
}

#[tokio::test]
async fn gateway_forwards_recognized_upstream_error_codes() {
    let fixture = Fixture::start("").await;
    for (error, code) in [
        (r#""code": "model_not_found", "type": "invalid_request_error""#, "model_not_found"),
        (r#""code": 403, "status": "PERMISSION_DENIED""#, "PERMISSION_DENIED"),
        (r#""code": "AuthenticationTypeDisabled""#, "AuthenticationTypeDisabled"),
        (r#""code": "invalid_key_H8mB", "type": "permission_error""#, "permission_error"),
        (r#""code": "invalid_key_wxyz", "type": "permission_error""#, "permission_error"),
    ] {
        let response =
            fixture.relay("403 Forbidden", "", &format!(r#"{{"error": {{{error}, "message": "sk-...H8mB"}}}}"#)).await;

        assert_rejection(&response, 403, "key_refused");
        assert!(
            response.contains(&format!(r#""upstream_code":"{code}""#)) && response.contains(&format!("({code})")),
            "{response}"
        );
        assert!(!response.contains("H8mB") && !response.contains("stored key"), "{response}");
    }
}

#[tokio::test]
async fn extending_the_allowlist_keeps_the_preset_settings() {
    let table = "[[upstream]]\nname = 'google-ai-studio'\nurl = 'http://127.0.0.1:PORT'\ncallers = ['*']";
    let fixture = Fixture::start(&format!("{table}\nallow_extra = ['POST /v1beta/cachedContents']")).await;
    fixture.store("main_google-ai-studio_default", KEY);

    for (path, header) in [("cachedContents", "x-goog-api-key:"), ("openai/chat/completions", "authorization: Bearer")]
    {
        let _caller = fixture.call(&format!("POST /google-ai-studio/v1beta/{path}"), "").await;
        let (_, head) = fixture.accept().await;
        assert!(head.contains(&format!("{header} {KEY}")) && head.matches(KEY).count() == 1, "{head}");
    }
}
