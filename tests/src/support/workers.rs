//! Requests to an edge, as a workers runner sends them.

use std::{
    io::{self, Read, Write},
    os::unix::net::UnixStream,
    path::Path,
};

use crate::process::TIMEOUT;

/// Returns the response body, or an error unless the status is 200.
pub fn fetch(socket: &Path, path: &str) -> Result<String, String> {
    let response = send_get(socket, path).map_err(|error| format!("\nGET {path}: {error}"))?;
    match response.split_once("\r\n\r\n") {
        Some((head, body)) if head.starts_with("HTTP/1.1 200 ") => Ok(body.to_owned()),
        _ => Err(format!("\nGET {path}: {response}")),
    }
}

fn send_get(socket: &Path, path: &str) -> io::Result<String> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: edge\r\nconnection: close\r\n\r\n").as_bytes())?;

    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}
