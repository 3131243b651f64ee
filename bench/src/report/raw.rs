//! Writes raw histograms in the formats of the HdrHistogram tools.
//!
//! `OPERATION.hlog` has one V2 compressed histogram per measured interval, in nanoseconds, with
//! StartTime and BaseTime. HistogramLogAnalyzer, HistogramLogProcessor and ports of
//! HistogramLogReader can open it. An interval in which nothing ended gets an empty histogram, so gaps
//! stay visible. Operations that end after the run are added to its last interval. Warm-up is
//! excluded, so the totals match the report.
//!
//! `OPERATION.hgrm` has the percentile distribution as `Histogram.outputPercentileDistribution`
//! prints it, with five ticks per half distance, in milliseconds. The HdrHistogram plotter can open
//! it.
//!
//! Both files end with a comment that counts the operations that have failed.
//!
//! Lines are written during the run, so a long run needs no memory for them. A full disk loses the
//! logs and causes an error at the end, but does not stop the run.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use forebay_core::time::Nanos;
use hdrhistogram::Histogram;
use hdrhistogram::iterators::IterationValue;
use hdrhistogram::serialization::V2DeflateSerializer;
use hdrhistogram::serialization::interval_log::IntervalLogWriterBuilder;

use super::IntervalRow;
use crate::error::BenchError;
use crate::generator::Interval;
use crate::workload::OpKind;

/// Values are nanoseconds; text is in milliseconds, as HdrHistogram's tools assume.
const NANOS_PER_MILLI: f64 = 1e6;
/// The Java tools' default.
const TICKS_PER_HALF_DISTANCE: u32 = 5;

/// The logs of a run, one for each kind of operation.
#[derive(Debug)]
pub(crate) struct RawLogs {
    dir: PathBuf,
    command: String,
    logs: BTreeMap<&'static str, Log>,
    /// When the measurement began.
    base: Option<Nanos>,
    phase: Option<String>,
    /// The latest interval, which is written when the next one begins or the run ends.
    held: Option<(Nanos, IntervalRow, Interval)>,
    failure: Option<BenchError>,
}

#[derive(Debug)]
struct Log {
    path: PathBuf,
    file: BufWriter<File>,
}

impl RawLogs {
    /// Into `dir`, which is created if need be. `command` is written into each log.
    pub(crate) fn create(dir: &Path, command: &str) -> Result<RawLogs, BenchError> {
        std::fs::create_dir_all(dir).map_err(|source| BenchError::report_file(dir, source))?;
        remove_earlier(dir)?;
        Ok(RawLogs {
            dir: dir.to_owned(),
            command: command.to_owned(),
            logs: BTreeMap::new(),
            base: None,
            phase: None,
            held: None,
            failure: None,
        })
    }

    /// One interval of all threads, which began at `from`.
    pub(crate) fn interval(&mut self, from: Nanos, row: &IntervalRow, interval: &Interval) {
        match &mut self.held {
            // An interval of their own would look like a second with almost no throughput.
            Some((.., last)) if row.draining => last.add(interval),
            _ if self.failure.is_some() => {}
            _ => {
                self.failure = self.open(from, interval).and_then(|()| self.write_held()).err();
                self.held = Some((from, row.clone(), interval.clone()));
            }
        }
    }

    /// Creates the logs that this interval needs.
    fn open(&mut self, from: Nanos, interval: &Interval) -> Result<(), BenchError> {
        let base = *self.base.get_or_insert(from);
        for (kind, histogram) in OpKind::ALL.iter().zip(&interval.latencies) {
            let name = kind.label();
            if histogram.is_some() && !self.logs.contains_key(name) {
                self.logs.insert(name, begin(&self.dir, name, &self.command, base)?);
            }
        }
        Ok(())
    }

    fn write_held(&mut self) -> Result<(), BenchError> {
        let Some((from, row, interval)) = self.held.take() else { return Ok(()) };
        let since_base_nanos = from.since(self.base.unwrap_or(from));
        let is_new_phase = self.phase.as_ref() != Some(&row.phase);
        for (kind, histogram) in OpKind::ALL.iter().zip(&interval.latencies) {
            let Some((histogram, log)) = histogram.as_ref().zip(self.logs.get_mut(kind.label()))
            else {
                continue;
            };
            let mut lines = String::new();
            if is_new_phase {
                writeln!(lines, "#[Phase: {}]", row.phase).expect("a string takes all");
            }
            lines.push_str(&line(histogram, since_base_nanos, row.seconds));
            log.file
                .write_all(lines.as_bytes())
                .map_err(|source| BenchError::report_file(&log.path, source))?;
        }
        self.phase = Some(row.phase);
        Ok(())
    }

    /// Ends the logs and writes the percentile files of `total`. Returns what was written.
    pub(crate) fn finish(mut self, total: &Interval) -> Result<Vec<PathBuf>, BenchError> {
        if let Some(failure) = self.failure.take() {
            return Err(failure);
        }
        self.write_held()?;
        let mut written = Vec::new();
        for &kind in OpKind::ALL.iter() {
            let Some(mut log) = self.logs.remove(kind.label()) else { continue };
            // Not before the data is where a full disk would show.
            let ended = log.file.write_all(failures(total, kind).as_bytes());
            let ended = ended.and_then(|()| log.file.flush());
            let ended = ended.and_then(|()| log.file.get_ref().sync_all());
            match ended {
                // What takes no fsync, a pipe for instance, has shown its errors in the writes.
                Err(error) if error.kind() != io::ErrorKind::InvalidInput => {
                    return Err(BenchError::report_file(&log.path, error));
                }
                _ => written.push(log.path),
            }
        }
        for (kind, histogram) in OpKind::ALL.iter().zip(&total.latencies) {
            let Some(histogram) = histogram else { continue };
            let name = format!("{}.hgrm", kind.label());
            let text = percentiles(histogram) + &failures(total, *kind);
            super::json::write_text(&self.dir, &name, &text)?;
            written.push(self.dir.join(name));
        }
        Ok(written)
    }
}

/// The comment that ends each file.
fn failures(total: &Interval, kind: OpKind) -> String {
    let (included, left_out) =
        (total.counters.unanswered[kind as usize], total.counters.failed_otherwise[kind as usize]);
    format!(
        "#[Included with the time that they waited: {included} timed out or never sent. \
         Not included: {left_out} failed otherwise]\n"
    )
}

/// Removes the files of an earlier report: what this run does not write anew would pass for its own. Other
/// files stay.
fn remove_earlier(dir: &Path) -> Result<(), BenchError> {
    let raw = OpKind::ALL
        .iter()
        .flat_map(|kind| ["hlog", "hgrm"].map(|end| format!("{}.{end}", kind.label())));
    let names = [super::json::FILE_NAME, super::html::FILE_NAME, super::html::PICTURE_NAME];
    for name in raw.chain(names.map(str::to_owned)) {
        let path = dir.join(name);
        let is_file = std::fs::symlink_metadata(&path).is_ok_and(|found| found.is_file());
        if is_file {
            std::fs::remove_file(&path).map_err(|source| BenchError::report_file(&path, source))?;
        }
    }
    Ok(())
}

fn begin(dir: &Path, name: &str, command: &str, base: Nanos) -> Result<Log, BenchError> {
    let path = dir.join(format!("{name}.hlog"));
    let failed = |source| BenchError::report_file(&path, source);
    let mut file = BufWriter::new(File::create(&path).map_err(failed)?);
    // The clock of latencies is not the clock on the wall; one look at both joins them.
    let since = Duration::from_nanos(forebay_net::ring::now().since(base));
    let wall = SystemTime::now() - since;
    let mut header = Vec::new();
    IntervalLogWriterBuilder::new()
        .add_comment("[Histogram log format version 1.3]")
        .add_comment(&format!("[forebay-bench {}: {command}]", env!("CARGO_PKG_VERSION")))
        .add_comment(&format!("[Latencies of {name} operations, nanoseconds]"))
        .with_start_time(wall)
        .with_base_time(wall)
        .with_max_value_divisor(NANOS_PER_MILLI)
        .begin_log_with(&mut header, &mut V2DeflateSerializer::new())
        .map_err(failed)?;
    header.extend_from_slice(
        b"\"StartTimestamp\",\"Interval_Length\",\"Interval_Max\",\"Interval_Compressed_Histogram\"\n",
    );
    file.write_all(&header).map_err(failed)?;
    Ok(Log { path, file })
}

fn line(histogram: &Histogram<u64>, since_base_nanos: u64, seconds: f64) -> String {
    let mut text = Vec::new();
    let mut serializer = V2DeflateSerializer::new();
    IntervalLogWriterBuilder::new()
        .with_max_value_divisor(NANOS_PER_MILLI)
        .begin_log_with(&mut text, &mut serializer)
        .expect("a vector takes all")
        .write_histogram(
            histogram,
            Duration::from_nanos(since_base_nanos),
            Duration::from_secs_f64(seconds),
            None,
        )
        .expect("the histogram's bounds are constants that the format holds");
    let text = String::from_utf8(text).expect("a log is text");
    // The builder states the divisor each time; the header has it already.
    text.lines().filter(|line| !line.starts_with('#')).map(|line| format!("{line}\n")).collect()
}

/// The percentiles of `histogram`, five to each halving of what is left, up to the largest value.
pub(crate) fn ticks(
    histogram: &Histogram<u64>,
) -> impl Iterator<Item = (f64, u64, IterationValue<u64>)> {
    let mut total = 0;
    histogram.iter_quantiles(TICKS_PER_HALF_DISTANCE).map(move |tick| {
        total += tick.count_since_last_iteration();
        (tick.quantile_iterated_to(), total, tick)
    })
}

/// As `Histogram.outputPercentileDistribution(stream, 5, 1e6)` of HdrHistogram prints it, with more decimals.
fn percentiles(histogram: &Histogram<u64>) -> String {
    let mut text = String::new();
    let mut put = |line: std::fmt::Arguments<'_>| {
        text.write_fmt(line).expect("a string takes all");
    };
    put(format_args!(
        "{:>12} {:>14} {:>10} {:>14}\n\n",
        "Value", "Percentile", "TotalCount", "1/(1-Percentile)"
    ));
    for (quantile, total, tick) in ticks(histogram) {
        let value = histogram.highest_equivalent(tick.value_iterated_to()) as f64 / NANOS_PER_MILLI;
        put(format_args!("{value:>12.6} {quantile:>14.12} {total:>10}"));
        match quantile < 1.0 {
            true => put(format_args!(" {:>14.2}\n", 1.0 / (1.0 - quantile))),
            false => put(format_args!("\n")),
        }
    }
    let (mean, deviation) =
        (histogram.mean() / NANOS_PER_MILLI, histogram.stdev() / NANOS_PER_MILLI);
    put(format_args!("#[Mean    = {mean:>12.6}, StdDeviation   = {deviation:>12.6}]\n"));
    let (max, count) = (histogram.max() as f64 / NANOS_PER_MILLI, histogram.len());
    put(format_args!("#[Max     = {max:>12.6}, Total count    = {count:>12}]\n"));
    let (buckets, sub_buckets) = (histogram.buckets(), sub_bucket_count(histogram));
    put(format_args!("#[Buckets = {buckets:>12}, SubBuckets     = {sub_buckets:>12}]\n"));
    put(format_args!("#[Unit    = milliseconds]\n"));
    text
}

/// Linear steps of each power of two: the smallest power of two that resolves twice the significant
/// digits.
fn sub_bucket_count(histogram: &Histogram<u64>) -> u64 {
    (2 * 10u64.pow(u32::from(histogram.sigfig()))).next_power_of_two()
}

#[cfg(test)]
mod tests {
    use hdrhistogram::serialization::Deserializer;
    use hdrhistogram::serialization::interval_log::{IntervalLogIterator, LogEntry};

    use super::*;
    use crate::generator::latency_histogram;

    fn interval(latencies_us: impl IntoIterator<Item = u64>) -> Interval {
        let mut interval = Interval::new(|kind| kind == OpKind::Get, true);
        for micros in latencies_us {
            interval.latencies[OpKind::Get as usize]
                .as_mut()
                .unwrap()
                .record(micros * 1000)
                .unwrap();
        }
        interval
    }

    #[test]
    fn a_log_holds_every_interval_and_says_when_it_began() {
        let dir = tempfile::tempdir().unwrap();
        let mut raw = RawLogs::create(&dir.path().join("a"), "forebay-bench run").unwrap();
        let mut row = crate::report::tests::row();
        let second = |n: u64| Nanos(50 + n * 1_000_000_000);
        raw.interval(second(0), &row, &interval(1..=1000));
        raw.interval(second(1), &row, &interval([]));
        row.phase = "burst".to_owned();
        let last = interval([70_000]);
        raw.interval(second(2), &row, &last);
        let mut total = interval(1..=1000);
        total.add(&last);
        let written = raw.finish(&total).unwrap();
        assert_eq!(written.len(), 2);
        let bytes = std::fs::read(&written[0]).unwrap();
        let (mut starts, mut lines) = (Vec::new(), Vec::new());
        for entry in IntervalLogIterator::new(&bytes) {
            match entry.unwrap() {
                LogEntry::StartTime(at) => starts.push(at),
                LogEntry::BaseTime(at) => assert_eq!([at], starts.as_slice()),
                LogEntry::Interval(line) => lines.push((
                    line.start_timestamp().as_secs(),
                    line.duration().as_secs(),
                    line.max(),
                    line.encoded_histogram().len(),
                )),
            }
        }
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
        assert_eq!(starts.len(), 1);
        assert!(starts[0] <= now + Duration::from_secs(1), "the wall's clock");
        let brief: Vec<_> = lines.iter().map(|line| (line.0, line.1)).collect();
        assert_eq!(brief, [(0, 1), (1, 1), (2, 1)]);
        assert!((lines[2].2 - 70.0).abs() < 0.1, "the readable column is milliseconds");
        let text = String::from_utf8(bytes).unwrap();
        assert!(text.contains("#[Phase: burst]") && text.contains("forebay-bench run"));
        assert_eq!(text.matches("MaxValueDivisor").count(), 1);
    }

    #[test]
    fn stragglers_join_the_last_interval_and_both_files_count_the_failures() {
        let dir = tempfile::tempdir().unwrap();
        let (mut raw, row) =
            (RawLogs::create(dir.path(), "run").unwrap(), crate::report::tests::row());
        let (mut total, mut late) = (interval(1..=10), interval([900_000]));
        late.counters.unanswered[OpKind::Get as usize] = 1;
        late.counters.failed_otherwise[OpKind::Get as usize] = 2;
        raw.interval(Nanos(0), &row, &total);
        raw.interval(Nanos(Nanos::PER_SECOND), &IntervalRow { draining: true, ..row }, &late);
        total.add(&late);
        let files = raw.finish(&total).unwrap();
        let [log, table] = [0, 1].map(|at| std::fs::read_to_string(&files[at]).unwrap());
        let intervals = Vec::from_iter(log.lines().filter(|it| it.starts_with(char::is_numeric)));
        assert!(intervals.len() == 1 && intervals[0].contains(",900."), "{log}");
        assert!(table.contains("#[Max     =   900.") && table.contains("milliseconds"), "{table}");
        for text in [log, table] {
            assert!(
                text.contains(" 1 timed out") && text.contains(" 2 failed otherwise"),
                "{text}"
            );
        }
    }

    #[test]
    fn an_earlier_report_leaves_nothing_beside_a_new_one() {
        let dir = tempfile::tempdir().unwrap();
        for name in
            ["put.hlog", "scan.hgrm", "report.json", "report.html", "latency.svg", "notes.txt"]
        {
            std::fs::write(dir.path().join(name), "of an earlier run").unwrap();
        }
        drop(RawLogs::create(dir.path(), "run").unwrap());
        let left = std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name());
        assert_eq!(left.collect::<Vec<_>>(), ["notes.txt"]);
    }

    #[test]
    fn a_line_decodes_to_its_histogram() {
        let mut histogram = latency_histogram();
        histogram.record_n(123_456, 78).unwrap();
        let text = line(&histogram, 0, 1.0);
        let encoded = text.trim_end().rsplit(',').next().unwrap();
        // Not a dependency only for this: the alphabet is in RFC 4648, section 4.
        let bytes = decode_base64(encoded);
        let back: Histogram<u64> = hdrhistogram::serialization::Deserializer::new()
            .deserialize(&mut bytes.as_slice())
            .unwrap();
        assert_eq!(back, histogram);
        let _: Option<Deserializer> = None;
    }

    fn decode_base64(text: &str) -> Vec<u8> {
        const ALPHABET: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
        let digits: Vec<u32> = text
            .bytes()
            .filter(|byte| *byte != b'=')
            .map(|byte| ALPHABET.iter().position(|letter| *letter == byte).unwrap() as u32)
            .collect();
        let mut bytes = Vec::new();
        for group in digits.chunks(4) {
            let word =
                group.iter().fold(0, |word, digit| word << 6 | digit) << (6 * (4 - group.len()));
            bytes.extend_from_slice(&word.to_be_bytes()[1..group.len()]);
        }
        bytes
    }

    #[test]
    fn percentiles_are_printed_as_java_prints_them() {
        let mut histogram = latency_histogram();
        for micros in 1..=1000u64 {
            histogram.record(micros * 1000).unwrap();
        }
        let text = percentiles(&histogram);
        let lines: Vec<_> = text.lines().collect();
        assert_eq!(lines[0], "       Value     Percentile TotalCount 1/(1-Percentile)");
        assert_eq!(lines[1], "");
        assert_eq!(lines[2], "    0.001000 0.000000000000          1           1.00");
        assert!(
            lines.iter().any(|line| line.contains(" 0.500000000000        500           2.00"))
        );
        assert!(text.contains("1.000000000000       1000\n#[Mean    = "), "{text}");
        assert!(text.contains("Total count    =         1000]\n#[Buckets = "), "{text}");
    }

    #[test]
    fn a_full_disk_costs_the_logs_and_names_itself() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/dev/full", dir.path().join("get.hlog")).unwrap();
        let mut raw = RawLogs::create(dir.path(), "run").unwrap();
        raw.interval(Nanos(0), &crate::report::tests::row(), &interval(1..=10));
        let error = raw.finish(&interval(1..=10)).unwrap_err();
        assert!(matches!(error, BenchError::ReportDiskFull { .. }), "{error}");
        assert_eq!(error.exit_code(), 5);
    }
}
