//! Tables and their partitions: the *catalog*, in which the system group lists them, and every change to the catalog.

pub(super) mod capacity;
pub(super) mod catalog;
pub(super) mod changes;
pub(super) mod creations;
pub(super) mod features;
pub(super) mod homes;
pub mod kept_streams;
pub(super) mod losses;
pub(super) mod members;
pub(super) mod quotas;
pub(super) mod settings;
pub(super) mod splits;
