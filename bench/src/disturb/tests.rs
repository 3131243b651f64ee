//! Tests of the ratios, the search for the peak, the overload's results, and the overloading client's retries.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use forebay_core::time::Nanos;

use super::heavy::{Attempts, Ending, Heavy, Log, Second};
use super::light::Series;
use super::overload::{
    Cores, CpuSeconds, Overload, PeakTrial, Run, holds, next_rate, normal_after, peak, worst_rate,
};
use super::report::{Latency, Pause, paused};
use super::*;
use crate::generator::latency_histogram;
use crate::protocols::dynamodb;
use crate::report::LatencySummary;

#[test]
fn a_p99_is_divided_by_calms_and_a_window_without_successes_has_no_ratio() {
    let summary = |count, p99_us| LatencySummary {
        count,
        p99_us,
        ..LatencySummary::of(&latency_histogram())
    };
    let windows = [
        ("calm", (summary(100, 4000.0), 0)),
        ("backup", (summary(90, 10_000.0), 3)),
        ("split", (summary(0, 0.0), 7)),
    ];
    let (windows, intervals) = (windows.into(), Vec::new());
    let mut series =
        Series { table: TABLE, operation: "put", first_error: None, windows, intervals };
    let found = ["calm", "backup", "split"].map(|window| Latency::of(&series, window));
    assert_eq!(
        found.map(|it| (it.p99_to_calm, it.errors)),
        [(Some(1.0), 0), (Some(2.5), 3), (None, 7)]
    );
    series.windows.insert("calm", (summary(0, 0.0), 100));
    assert_eq!(Latency::of(&series, "backup").p99_to_calm, None);
}

#[test]
fn a_pause_counts_in_a_window_only_for_the_part_that_overlaps_it() {
    let pauses = [(0.0, 900.0), (1.75, 500.0), (3.0, 250.0), (4.0, 800.0)]
        .map(|(t_s, ms)| Pause { t_s, ms });
    assert_eq!(paused(&pauses, 2.0, 4.0), (0.25, 500.0));
}

#[test]
fn the_worst_ten_seconds_need_not_begin_at_a_multiple_of_ten() {
    let counts = [[100; 5], [20; 5], [40; 5], [100; 5]].concat();
    assert_eq!(worst_rate(&counts), 30.0);
    assert_eq!(worst_rate(&[10, 20]), 15.0, "a short overload counts as one stretch");
}

#[test]
fn latency_is_normal_only_after_five_normal_seconds_in_a_row() {
    let relapse = [90.0, 5.0, 5.0, f64::INFINITY, 5.0, 10.0, 5.0, 5.0, 5.0, 90.0];
    assert_eq!(normal_after(&relapse, 10.0), Some(4));
    assert_eq!(normal_after(&relapse[..8], 10.0), None, "four seconds at the end prove nothing");
    assert_eq!(normal_after(&[5.0, 5.0], 10.0), Some(0));
}

/// A second of 100 calls with this latency, each with these attempts.
fn second(latency_us: f64, goodput: u64, endings: &[Ending]) -> Second {
    Second {
        latencies_us: vec![latency_us; 100],
        endings: endings.repeat(100),
        late_calls: 0,
        goodput,
        connects: 7,
    }
}

#[test]
fn the_overloads_results_exclude_the_base_load_and_the_recovery() {
    use Ending::{NoConnection, ServerError, Succeeded, Throttled, TimedOut};
    let seconds = [
        vec![second(1000.0, 10, &[Succeeded]); 3],
        vec![second(9e5, 90, &[Throttled, Throttled, Succeeded])],
        vec![second(f64::INFINITY, 30, &[TimedOut, ServerError, NoConnection])],
        vec![second(3001.0, 10, &[TimedOut, Succeeded]); 2],
        vec![second(3000.0, 10, &[Succeeded]); 5],
    ];
    let mut lags_millis = vec![Some(10.0); 12];
    (lags_millis[4], lags_millis[5]) = (None, Some(7000.0));
    let run = Run {
        log: Log { seconds: seconds.concat(), first_error: None },
        lags_millis,
        cores: Cores::between(
            CpuSeconds { clients: 1.0, routers: 2.0, nodes: 9.0 },
            CpuSeconds { clients: 1.5, routers: 2.5, nodes: 12.5 },
            2.0,
        ),
        began: Nanos(0),
    };
    let found = Overload::of(run, 100, 200, 3..5);
    assert_eq!(found.worst_goodput_to_peak, 0.6);
    assert_eq!((found.mean_goodput_to_peak, found.connects), (0.6, 14));
    assert_eq!((found.cores.rest_of_nodes, found.cores.front_share()), (1.5, 0.25));
    assert_eq!((found.timed_out_or_5xx_share, found.throttled_share), (0.4, 0.4));
    assert_eq!((found.normal_p99_us, found.normal_after_s), (Some(3000.0), Some(2)));
    assert_eq!(found.index_lag_ms_max, Some(7000.0), "the lag can peak after the overload");
}

#[test]
fn a_rate_holds_only_with_a_steady_index_lag_and_without_retries() {
    let served = vec![second(1000.0, 100, &[Ending::Succeeded]); 21];
    let lags = |lag: fn(f64) -> f64| Vec::from_iter((0..21).map(|at| Some(lag(f64::from(at)))));
    let levels_off = lags(|at| (at * 300.0).min(1200.0));
    assert!(holds(&served, &levels_off));
    assert!(!holds(&served, &lags(|at| at * 100.0)));
    assert!(!holds(&served, &[None; 21]), "no node has reported its lag");
    for endings in [&[Ending::Throttled, Ending::Succeeded][..], &[Ending::NoConnection]] {
        let seconds = [&served[1..], &[second(1000.0, 100, endings)]].concat();
        assert!(!holds(&seconds, &levels_off), "{endings:?}");
    }
}

#[test]
fn the_search_ends_just_below_the_capacity_from_either_side() {
    let search = |guess, capacity| {
        let (mut trials, mut next) = (Vec::new(), Some(guess));
        while let Some(rate) = next {
            trials.push(PeakTrial { rate, holds: rate <= capacity });
            next = next_rate(&trials);
        }
        peak(&trials)
    };
    for guess in [600, 1900, 2000, 7000] {
        let found = search(guess, 2000).unwrap();
        assert!((1800..=2000).contains(&found), "{found} from {guess}");
    }
    assert_eq!(search(1000, 0), None);
}

/// Serves an active table, and gives the responses of `script` to the Puts in turn. Status 0 is no response.
fn serve(mut stream: TcpStream, script: &[(u16, &str)], puts: &AtomicUsize) {
    let (mut request, mut piece) = (String::new(), [0; 4096]);
    while let Ok(read @ 1..) = stream.read(&mut piece) {
        request += &String::from_utf8_lossy(&piece[..read]);
        if !request.ends_with('}') {
            continue;
        }
        let (status, body) = if std::mem::take(&mut request).contains("PutItem") {
            let (status, kind) = script[puts.fetch_add(1, Relaxed)];
            (status, format!(r#"{{"__type":"x#{kind}","message":"m"}}"#))
        } else {
            (
                200,
                r#"{"Table":{"TableStatus":"ACTIVE","KeySchema":[{"AttributeName":"id"}]}}"#
                    .to_owned(),
            )
        };
        if status != 0 {
            write!(stream, "HTTP/1.1 {status} X\r\ncontent-length: {}\r\n\r\n{body}", body.len())
                .unwrap();
        }
    }
}

/// Sends one Put to [`serve`]. Returns the attempts, the latency in microseconds, and the number of reconnections.
fn call(script: &'static [(u16, &str)]) -> (Attempts, f64, usize) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("dynamodb+http://{}", listener.local_addr().unwrap()).parse().unwrap();
    dynamodb::sign_with(listener.local_addr().unwrap(), ["id", "secret"].map(str::to_owned));
    let (accepted, puts) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let counter = Arc::clone(&accepted);
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            counter.fetch_add(1, Relaxed);
            let puts = Arc::clone(&puts);
            std::thread::spawn(move || serve(stream, script, &puts));
        }
    });
    let target = Arc::new(DynamoDb::setup(&url, &Setup::plain(TABLE)).unwrap());
    let log = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(
        async {
            let client = Heavy::connect(&target, 10, 1).await.unwrap();
            Arc::clone(&client).call(client.began, b"key".to_vec(), b"value".to_vec(), 1).await;
            client.take_log()
        },
    );
    // The setup and the warm pool have opened one each.
    let opened = accepted.load(Relaxed) - 2;
    assert_eq!(log.seconds.iter().map(|second| second.connects).sum::<u64>(), opened as u64);
    (Attempts::of(&log.seconds[0].endings), log.seconds[0].latencies_us[0], opened)
}

#[test]
fn a_call_retries_as_an_sdk_does_and_replaces_a_connection_that_timed_out() {
    let none = Attempts::default();
    let (attempts, latency_us, opened) = call(&[(0, ""), (400, "ThrottlingException"), (200, "")]);
    assert_eq!(
        (attempts, opened),
        (Attempts { timed_out: 1, throttled: 1, succeeded: 1, ..none }, 1)
    );
    assert!((1e6..f64::INFINITY).contains(&latency_us), "{latency_us} includes the timeout");
    let gives_up = call(&[(500, "InternalServerError"); 3]);
    assert_eq!(gives_up, (Attempts { server_errors: 3, ..none }, f64::INFINITY, 0));
    assert_eq!(call(&[(400, "ValidationException")]).0, Attempts { rejected: 1, ..none });
}
