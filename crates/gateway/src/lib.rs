//! The gateway adds stored keys to requests, so that applications never hold them.
