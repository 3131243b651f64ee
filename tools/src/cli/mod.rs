//! The commands. Each module is named after its command, except for the helpers `connection`, `help` and
//! `progress`, [`data`] (`get`, `put`, `delete`, `query`, `scan`, `tables`) and [`transfer`] (`export`, `import`).

pub(crate) mod admin;
pub(crate) mod archive;
pub(crate) mod audit;
pub(crate) mod availability;
pub(crate) mod backup;
pub(crate) mod canary;
pub(crate) mod certs;
pub(crate) mod check;
mod connection;
pub(crate) mod data;
pub(crate) mod generate;
pub(crate) mod health;
pub(crate) mod help;
pub(crate) mod inspect;
pub(crate) mod jobs;
pub(crate) mod node;
pub(crate) mod probe_disk;
mod progress;
pub(crate) mod recover;
pub(crate) mod replace_drive;
pub(crate) mod simulate;
pub(crate) mod status;
pub(crate) mod top;
pub(crate) mod transfer;
