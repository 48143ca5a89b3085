//! The dashboard shows the operations of a control node as web pages.
