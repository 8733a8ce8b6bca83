//! When the cluster will be full, by a least-squares line through the history of its used space.

use crate::Allocatable;
use crate::history::{Graph, Query};
use serde::Serialize;

const DAY: u64 = 86_400;
/// History that is looked at.
const BASIS: u64 = 7 * DAY;
/// Less history than this gives no forecast.
const BASIS_MIN: u64 = 3600;
/// A date that is further away is not named.
const HORIZON: u64 = 10 * 365 * DAY;

/// How used space grows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, utoipa::ToSchema)]
pub struct Forecast {
    /// Growth of raw used space; negative when it shrinks. Null with less than an hour of history.
    pub growth_bytes_per_day: Option<f64>,
    /// Unix time at which allocatable space runs out. Null when that is unknown or more than ten years away.
    pub full_at: Option<u64>,
    /// Seconds of history that the forecast rests on, at most 7 days.
    pub basis_seconds: u64,
    /// User data that still fits.
    pub allocatable_bytes: u64,
}

impl Forecast {
    /// The history that [`Forecast::new`] needs.
    pub fn query(now: u64) -> Query {
        Query {
            scope: crate::Scope::Cluster,
            id: String::new(),
            from: now.saturating_sub(BASIS),
            to: now,
            points: 1008,
        }
    }

    /// Extends the line through `graph` from `now` on.
    pub fn new(now: u64, graph: &Graph, space: &Allocatable) -> Self {
        let known = graph.times.iter().zip(&graph.series.used_bytes);
        let points: Vec<(f64, f64)> = known.filter_map(|(time, used)| Some((*time as f64, (*used)?.into()))).collect();
        let basis_seconds = points.first().zip(points.last()).map_or(0, |(first, last)| (last.0 - first.0) as u64);
        let unknown = Self { basis_seconds, allocatable_bytes: space.free, ..Self::default() };
        if basis_seconds < BASIS_MIN {
            return unknown;
        }
        let mean = |of: fn(&(f64, f64)) -> f64| points.iter().map(of).sum::<f64>() / points.len() as f64;
        let time = mean(|point| point.0);
        let used = mean(|point| point.1);
        let covariance: f64 = points.iter().map(|point| (point.0 - time) * (point.1 - used)).sum();
        let per_second = covariance / points.iter().map(|point| (point.0 - time).powi(2)).sum::<f64>();
        let left = space.free as f64 * f64::from(space.redundancy.replicas()) / per_second;
        let full_at = (per_second > 0.0 && left < HORIZON as f64).then(|| now + left as u64);
        Self { growth_bytes_per_day: Some(per_second * DAY as f64), full_at, ..unknown }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn forecast(step: u64, used: &[Option<f32>]) -> (Option<f64>, Option<u64>) {
        let mut graph = Graph { times: (0..used.len() as u64).map(|n| n * step).collect(), ..Graph::default() };
        graph.series.used_bytes = used.to_vec();
        let space = Allocatable {
            capacity: 0,
            free: 4 * DAY,
            redundancy: "3".parse().unwrap(),
            stripes: Default::default(),
            compressed: Default::default(),
            arrivals: 0,
            arriving_size: 0,
        };
        let forecast = Forecast::new(100 * DAY, &graph, &space);
        (forecast.growth_bytes_per_day, forecast.full_at)
    }

    #[test]
    fn steady_growth_names_the_day_and_anything_else_does_not() {
        let growing = [Some(0.0), None, Some(4.0 * DAY as f32), Some(6.0 * DAY as f32)];
        let (growth, full_at) = forecast(DAY, &growing);
        assert!((growth.unwrap() - 2.0 * DAY as f64).abs() < 1e-3 && full_at.unwrap().abs_diff(106 * DAY) <= 1);
        assert_eq!(forecast(600, &growing), (None, None));
        assert_eq!(forecast(DAY, &[Some(5.0), Some(5.0)]), (Some(0.0), None));
        assert!(matches!(forecast(DAY, &[Some(5.0), Some(1.0)]), (Some(..0.0), None)));
        assert_eq!(forecast(DAY, &[]), (None, None));
    }
}
