//! Line charts as SVG that takes its colours from the page. Each is drawn twice, for wide and for narrow windows,
//! so that its text stays as large as the page's.

use std::fmt::Write as _;

use super::escape;

/// How values lie on an axis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scale {
    /// Evenly, from 0.
    Linear,
    /// By their logarithm.
    Log,
    /// Percentiles: each nine takes as much room as the one before it.
    Nines,
}

/// One axis.
#[derive(Clone, Copy, Debug)]
pub struct Axis {
    /// How values lie on it.
    pub scale: Scale,
    /// What stands at a value.
    pub label: fn(f64) -> String,
}

/// One line.
#[derive(Clone, Debug, PartialEq)]
pub struct Series {
    /// What it shows.
    pub name: String,
    /// Its points, ascending.
    pub points: Vec<(f64, f64)>,
}

/// See the file's head.
#[derive(Clone, Debug)]
pub struct Chart {
    /// What it shows.
    pub title: String,
    /// What the axes mean, and what to know about it.
    pub note: String,
    /// From left to right.
    pub x: Axis,
    /// From below.
    pub y: Axis,
    /// The lines.
    pub series: Vec<Series>,
    /// From the left edge up to here nothing counts.
    pub shaded_to: Option<f64>,
    /// What happened, and where from left to right: each is a numbered line, and told below.
    pub marks: Vec<(f64, String)>,
}

/// Colours there are.
const COLOURS: usize = 6;
/// Points of a line, at most; of more, the highest of each group stays.
const POINTS_MAX: usize = 400;
const LEFT: f64 = 58.0;
const RIGHT: f64 = 14.0;
const TOP: f64 = 8.0;
const BOTTOM: f64 = 24.0;

impl Scale {
    /// Where a value lies, in units that are even on the page.
    fn place(self, value: f64) -> f64 {
        match self {
            Self::Linear => value,
            Self::Log => value.max(f64::MIN_POSITIVE).log10(),
            Self::Nines => -(1.0 - (value / 100.0).min(1.0 - 1e-9)).log10(),
        }
    }

    /// Values between two places that are worth a label, about `count` of them.
    fn ticks(self, low: f64, high: f64, count: usize) -> Vec<f64> {
        let span = (high - low).max(1e-12);
        match self {
            Self::Linear => {
                let rough = span / count as f64;
                let power = 10.0_f64.powf(rough.log10().floor());
                let step = [1.0, 2.0, 5.0, 10.0].iter().map(|factor| factor * power);
                let step = step.into_iter().find(|step| *step >= rough).unwrap_or(power * 10.0);
                let first = (low / step).ceil();
                let ticks = (0..=2 * count).map(|index| (first + index as f64) * step);
                ticks.take_while(|tick| *tick <= high + step * 1e-6).collect()
            }
            Self::Log => {
                let factors: &[f64] = if span < 2.5 { &[1.0, 2.0, 5.0] } else { &[1.0] };
                let every = (span / count as f64).ceil().max(1.0);
                let mut ticks = Vec::new();
                let mut decade = low.floor();
                while decade <= high {
                    let values = factors.iter().map(|factor| factor * 10.0_f64.powf(decade));
                    ticks.extend(values.filter(|value| {
                        let place = value.log10();
                        place >= low - 1e-9 && place <= high + 1e-9
                    }));
                    decade += every;
                }
                ticks
            }
            Self::Nines => {
                let all = [0.0, 90.0, 99.0, 99.9, 99.99, 99.999, 99.9999];
                all.into_iter().filter(|tick| self.place(*tick) <= high + 1e-9).collect()
            }
        }
    }
}

/// Thins a line out; peaks stay.
fn thinned(points: &[(f64, f64)]) -> Vec<(f64, f64)> {
    let group = points.len().div_ceil(POINTS_MAX).max(1);
    let highest = |group: &[(f64, f64)]| {
        group.iter().copied().max_by(|one, other| one.1.total_cmp(&other.1)).unwrap_or_default()
    };
    points.chunks(group).map(highest).collect()
}

impl Chart {
    /// The chart with its title and legend.
    pub fn html(&self) -> String {
        let mut out = String::new();
        // Writing to a string does not fail.
        let _written = write!(
            out,
            "<figure><figcaption><h3>{}</h3><p>{}</p></figcaption>",
            escape(&self.title),
            escape(&self.note)
        );
        if self.series.len() > 1 {
            out.push_str("<ul class=\"legend\">");
            for (index, series) in self.series.iter().enumerate() {
                let _written = write!(
                    out,
                    "<li><svg width=\"26\" height=\"10\" aria-hidden=\"true\"><path class=\"line c{}\" d=\"M1 5H25\"/></svg>{}</li>",
                    index % COLOURS,
                    escape(&series.name)
                );
            }
            out.push_str("</ul>");
        }
        for (class, width, height) in [("wide", 760.0, 260.0), ("narrow", 340.0, 230.0)] {
            out.push_str(&self.svg(class, width, height));
        }
        if !self.marks.is_empty() {
            out.push_str("<ol class=\"soft\">");
            for (at, what) in &self.marks {
                let _written = write!(out, "<li>at {at:.2}: {}</li>", escape(what));
            }
            out.push_str("</ol>");
        }
        out.push_str("</figure>");
        out
    }

    /// The edges: left, right, low, high, as places.
    fn edges(&self) -> (f64, f64, f64, f64) {
        let points = || self.series.iter().flat_map(|series| &series.points);
        let fold = |values: &mut dyn Iterator<Item = f64>| {
            values.fold((f64::MAX, f64::MIN), |(low, high), it| (low.min(it), high.max(it)))
        };
        let (mut left, mut right) = fold(&mut points().map(|point| self.x.scale.place(point.0)));
        let (mut low, mut high) = fold(&mut points().map(|point| self.y.scale.place(point.1)));
        if points().next().is_none() {
            (left, right, low, high) = (0.0, 1.0, 0.0, 1.0);
        }
        match self.y.scale {
            Scale::Log => (low, high) = (low - 0.05, high + 0.05),
            Scale::Linear | Scale::Nines => {
                low = 0.0;
                high = if high > 0.0 { high * 1.06 } else { 1.0 };
            }
        }
        if self.x.scale == Scale::Nines {
            left = 0.0;
        }
        right = right.max(left + 1e-6);
        (left, right, low, high)
    }

    fn svg(&self, class: &str, width: f64, height: f64) -> String {
        let (left, right, low, high) = self.edges();
        let x = |value: f64| {
            let share = (self.x.scale.place(value) - left) / (right - left);
            LEFT + share.clamp(0.0, 1.0) * (width - LEFT - RIGHT)
        };
        let y = |value: f64| {
            let share = (self.y.scale.place(value) - low) / (high - low);
            height - BOTTOM - share.clamp(0.0, 1.0) * (height - BOTTOM - TOP)
        };
        let mut out = format!(
            "<svg class=\"{class}\" viewBox=\"0 0 {width} {height}\" role=\"img\" aria-label=\"{}\">",
            escape(&self.title)
        );
        if let Some(end) = self.shaded_to.filter(|end| self.x.scale.place(*end) > left) {
            let _written = write!(
                out,
                "<rect class=\"warmup\" x=\"{LEFT}\" y=\"{TOP}\" width=\"{:.1}\" height=\"{:.1}\"/>",
                x(end) - LEFT,
                height - TOP - BOTTOM
            );
        }
        for tick in self.y.scale.ticks(low, high, 5) {
            let at = y(tick);
            let _written = write!(
                out,
                "<path class=\"grid\" d=\"M{LEFT} {at:.1}H{:.1}\"/><text x=\"{:.1}\" y=\"{:.1}\" text-anchor=\"end\">{}</text>",
                width - RIGHT,
                LEFT - 6.0,
                at + 4.0,
                escape(&(self.y.label)(tick))
            );
        }
        let count = if width > 500.0 { 8 } else { 4 };
        let mut last = f64::MIN;
        for tick in self.x.scale.ticks(left, right, count) {
            let at = x(tick);
            // Labels that would touch are left out; one at the edge stands left of its tick.
            let (anchor, room) = if at > width - 40.0 { ("end", 78.0) } else { ("middle", 52.0) };
            if at - last < room {
                continue;
            }
            last = at;
            let _written = write!(
                out,
                "<text x=\"{at:.1}\" y=\"{:.1}\" text-anchor=\"{anchor}\">{}</text>",
                height - 7.0,
                escape(&(self.x.label)(tick))
            );
        }
        for (number, (at, _)) in (1_u32..).zip(&self.marks) {
            // Numbers of lines that lie close together stand below each other.
            let (at, below) = (x(*at), TOP + 12.0 * f64::from((number - 1) % 6 + 1));
            let _written = write!(
                out,
                "<path class=\"mark\" d=\"M{at:.1} {TOP}V{:.1}\"/><text x=\"{:.1}\" y=\"{below}\">{number}</text>",
                height - BOTTOM,
                at + 3.0
            );
        }
        for (index, series) in self.series.iter().enumerate().rev() {
            let mut path = String::new();
            for (at, (from, to)) in thinned(&series.points).into_iter().enumerate() {
                let step = if at == 0 { 'M' } else { 'L' };
                let _written = write!(path, "{step}{:.1} {:.1}", x(from), y(to));
            }
            let class = index % COLOURS;
            let name = escape(&series.name);
            let _written = write!(
                out,
                "<path class=\"line c{class}\" d=\"{path}\"><title>{name}</title></path>"
            );
        }
        out.push_str("</svg>");
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_round_and_inside() {
        assert_eq!(Scale::Linear.ticks(0.0, 9.5, 5), [0.0, 2.0, 4.0, 6.0, 8.0]);
        assert_eq!(Scale::Log.ticks(1.0, 4.0, 5), [10.0, 100.0, 1000.0, 10_000.0]);
        assert_eq!(Scale::Log.ticks(0.0, 0.5, 5), [1.0, 2.0]);
        assert_eq!(Scale::Nines.ticks(0.0, 2.5, 5), [0.0, 90.0, 99.0]);
    }

    #[test]
    fn a_long_line_keeps_its_peaks() {
        let mut points: Vec<(f64, f64)> = (0..10_000).map(|x| (f64::from(x), 1.0)).collect();
        points[7777].1 = 50.0;
        let thin = thinned(&points);
        assert!(thin.len() <= POINTS_MAX && thin.contains(&(7777.0, 50.0)));
    }

    #[test]
    fn text_of_users_stays_text() {
        let label = |value: f64| format!("<{value}>");
        let axis = Axis { scale: Scale::Linear, label };
        let chart = Chart {
            title: "<script>alert(1)</script>".to_owned(),
            note: "a & b".to_owned(),
            x: axis,
            y: axis,
            series: vec![Series { name: "\"x\" onload='y'".to_owned(), points: vec![(0.0, 1.0)] }],
            shaded_to: None,
            marks: vec![(0.5, "<script>".to_owned())],
        };
        let html = chart.html();
        assert!(!html.contains("<script") && !html.contains("'y'") && html.contains("a &amp; b"));
        assert!(!html.contains("NaN") && !html.contains("inf"), "{html}");
    }
}
