//! Tests the public interface of `seal`: keys, values, tokens, rejections, and the bytes of every format.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "test helpers panic on failure")]

mod binding;
mod formats;
mod ring;
mod root;
#[cfg(target_os = "linux")]
mod stack;
mod token;
mod unprintable;
