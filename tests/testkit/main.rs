//! The tools for tests must work, and must detect what they are meant to detect.

mod conformance;
