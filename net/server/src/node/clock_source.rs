//! Detects clock sources that stop while a hypervisor pauses the machine.
//!
//! A leader serves strongly consistent reads until its lease expires by its own clock. If that
//! clock stops during a pause, the lease seems valid afterwards, although the group may have a new
//! leader. So on such a machine, each strongly consistent read waits for a round of heartbeats.
//!
//! | clock source | while the guest is paused |
//! |---|---|
//! | `tsc` | keeps running |
//! | `kvm-clock` | stops: KVM restores its value when the guest resumes |
//! | `hyperv_clocksource_…` | stops when all the guest's processors do ("Hypervisor Top Level Functional Specification", timers) |
//!
//! Saving and restoring a guest, or migrating it, sets back any clock. The guest cannot detect that
//! in advance.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const SOURCES: &str = "sys/devices/system/clocksource/clocksource0";
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// Follows the clock source, which the kernel changes when it finds the current one unstable.
#[derive(Debug)]
pub(crate) struct Watch {
    root: PathBuf,
    looked_at: Instant,
    may_stop: bool,
}

impl Watch {
    /// `root` is the root of the file system.
    pub(crate) fn new(root: &Path) -> Watch {
        Watch { root: root.to_owned(), looked_at: Instant::now(), may_stop: false }
    }

    pub(crate) fn is_due(&self) -> bool {
        self.looked_at.elapsed() >= LOOK_INTERVAL
    }

    /// Whether the machine has had such a clock at any call. The first one logs it.
    pub(crate) fn may_stop(&mut self) -> bool {
        self.looked_at = Instant::now();
        if !self.may_stop
            && let Some(warning) = warning(&self.root)
        {
            tracing::warn!("{warning}");
            self.may_stop = true;
        }
        self.may_stop
    }
}

/// A warning for the operator, or None if the clock keeps running or is unknown. `root` is the root
/// of the file system.
pub fn warning(root: &Path) -> Option<String> {
    let read = |name| std::fs::read_to_string(root.join(SOURCES).join(name)).unwrap_or_default();
    let current = read("current_clocksource");
    let current = current.trim();
    if current != "kvm-clock" && !current.starts_with("hyperv_clocksource") {
        return None;
    }
    let has_tsc = read("available_clocksource").split_whitespace().any(|source| source == "tsc");
    let remedy = match has_tsc {
        true => format!(
            "boot with clocksource=tsc, or write tsc to /{SOURCES}/current_clocksource before the node starts"
        ),
        false => {
            "have the hypervisor expose an invariant TSC and boot with clocksource=tsc".to_owned()
        }
    };
    Some(format!(
        "this virtual machine's clock ({current}) stops while the hypervisor pauses it, so \
         strongly consistent reads and conditional writes take one more round trip: {remedy}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(current: &str, available: &str) -> Option<String> {
        let root = tempfile::tempdir().unwrap();
        let sources = root.path().join(SOURCES);
        std::fs::create_dir_all(&sources).unwrap();
        std::fs::write(sources.join("current_clocksource"), format!("{current}\n")).unwrap();
        std::fs::write(sources.join("available_clocksource"), format!("{available} \n")).unwrap();
        warning(root.path())
    }

    #[test]
    fn a_clock_that_stops_with_its_machine_is_named_with_what_to_set() {
        let warned = machine("kvm-clock", "kvm-clock tsc acpi_pm").unwrap();
        assert!(
            warned.contains("(kvm-clock)") && warned.contains("clocksource=tsc, or write tsc to")
        );
        let warned = machine("hyperv_clocksource_tsc_page", "hyperv_clocksource_tsc_page").unwrap();
        assert!(warned.contains("invariant TSC"), "there is no other source: {warned}");
        assert!(!warned.contains('\n'));
    }

    #[test]
    fn a_later_switch_of_the_clock_source_is_noticed() {
        let root = tempfile::tempdir().unwrap();
        let (mut watch, sources) = (Watch::new(root.path()), root.path().join(SOURCES));
        std::fs::create_dir_all(&sources).unwrap();
        for (current, may_stop) in [("tsc", false), ("kvm-clock", true)] {
            std::fs::write(sources.join("current_clocksource"), current).unwrap();
            assert_eq!(watch.may_stop(), may_stop);
        }
    }

    #[test]
    fn a_clock_that_goes_on_is_no_matter() {
        assert_eq!(machine("tsc", "tsc kvm-clock"), None);
        assert_eq!(machine("arch_sys_counter", "arch_sys_counter"), None);
        assert_eq!(warning(Path::new("/nowhere")), None, "nothing is known");
    }
}
