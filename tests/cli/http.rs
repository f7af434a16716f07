//! Sends HTTP requests to a running server.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;

use serde_json::Value;

use crate::support::Served;

pub fn connect(served: &Served) -> TcpStream {
    let url = served.ready["http"].as_str().unwrap();
    TcpStream::connect(url.trim_start_matches("http://").trim_end_matches('/')).unwrap()
}

/// Sends a request with these headers. Returns the status and the body.
pub fn request(served: &Served, path: &str, headers: &str) -> (u16, String) {
    send(served, &format!("GET {path} HTTP/1.1\r\n{headers}\r\n"))
}

/// Sends JSON with these headers.
pub fn post(served: &Served, path: &str, headers: &str, body: &Value) -> (u16, String) {
    let body = body.to_string();
    let length = body.len();
    let head = format!("POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\n");
    send(served, &format!("{head}{headers}\r\n{body}"))
}

fn send(served: &Served, request: &str) -> (u16, String) {
    let mut stream = connect(served);
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let (head, body) = response
        .split_once("\r\n\r\n")
        .unwrap_or_else(|| panic!("{response}"));
    (
        head.split(' ').nth(1).unwrap().parse().unwrap(),
        body.into(),
    )
}

/// Returns the token that the server has saved in its store. There is none if it was given one.
pub fn saved_token(served: &Served) -> Option<String> {
    let store = Path::new(served.ready["store"].as_str()?);
    fs::read_to_string(store.join("http.token")).ok()
}

/// Reads a page as its usual client does: monitoring has no token, and the owner has the saved one.
pub fn get(served: &Served, path: &str) -> (u16, String) {
    let is_monitoring = path.starts_with("/health") || path.starts_with("/metrics");
    let authorization = match saved_token(served) {
        Some(token) if !is_monitoring => format!("Authorization: Bearer {token}\r\n"),
        _ => String::new(),
    };
    request(served, path, &format!("Host: localhost\r\n{authorization}"))
}
