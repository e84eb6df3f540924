//! Tests the rate limit, the time limit and the pauses of [`Pace`] with a simulated clock.

use etcdr_schemas::units::{Size, Span};

use super::*;

fn save_config(bytes_per_second: Option<u64>, max_hold_ms: u64) -> SaveConfig {
    SaveConfig {
        rate_limit: bytes_per_second.map(Size),
        max_hold: Span(Duration::from_millis(max_hold_ms)),
        ..SaveConfig::default()
    }
}

#[tokio::test(start_paused = true)]
async fn rate_limit_delays_the_stream_and_its_duration_is_recorded() {
    let pace = Pace::new(&save_config(Some(1000), 60_000), None);
    pace.start_stream_timer();
    pace.set_total_bytes(5000);

    let work = async {
        for _ in 0..50 {
            pace.throttle(100).await;
        }
        Ok(())
    };
    pace.with_time_limit(work).await.unwrap();

    let duration = pace.stream_duration();
    assert!(
        duration >= Duration::from_millis(4700) && duration < Duration::from_millis(5100),
        "{duration:?}"
    );

    tokio::time::sleep(Duration::from_secs(9)).await;
    assert_eq!(pace.stream_duration(), duration, "the stream is over");
    assert_eq!(pace.paused(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn max_hold_aborts_a_stalled_stream_but_not_a_slow_upload() {
    let pace = Pace::new(&save_config(None, 2000), None);
    pace.start_stream_timer();
    pace.set_total_bytes(100);

    let stalled_stream = async {
        pace.throttle(99).await;
        std::future::pending::<Result<(), Error>>().await
    };
    let started = Instant::now();
    let error = pace.with_time_limit(stalled_stream).await.unwrap_err();
    assert_eq!(started.elapsed().as_secs(), 2);
    assert!(matches!(error, Error::HeldTooLong { taken: 99, total: 100, .. }), "{error}");

    let pace = Pace::new(&save_config(None, 2000), None);
    pace.start_stream_timer();
    pace.set_total_bytes(100);

    let slow_upload = async {
        pace.throttle(100).await;
        tokio::time::sleep(Duration::from_secs(60)).await;
        Ok(())
    };
    pace.with_time_limit(slow_upload).await.unwrap();
    assert!(pace.stream_duration() < Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn pause_blocks_the_stream_and_can_end_early() {
    let pace = Pace::new(&save_config(None, 60_000), None);
    pace.start_stream_timer();
    pace.set_total_bytes(u64::MAX);
    assert!(pace.lock().pauses.pause_if_slow(true, Duration::ZERO));

    let start = Instant::now();
    let stream = pace.throttle(1);
    let monitor = async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        pace.lock().pauses.pause_if_slow(false, pace.created_at.elapsed());
    };
    tokio::join!(stream, monitor);

    let waited = start.elapsed();
    assert!(waited >= Duration::from_secs(2) && waited < Duration::from_millis(2200), "{waited:?}");
    assert_eq!(pace.paused().as_secs(), 2);
}
