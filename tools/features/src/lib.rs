//! No code: this crate only selects features of third-party packages. Its manifest says why.
