//! Draws the line charts of HTML reports and of `millrace-bench plot` as SVG, with `plotters`.

use std::ops::Range;

use plotters::coord::Shift;
use plotters::coord::ranged1d::{DefaultFormatting, KeyPointHint};
use plotters::prelude::*;

/// The scale of an axis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scale {
    /// A linear scale that starts at 0.
    Linear,
    /// A logarithmic scale.
    Log,
    /// A percentile scale on which each additional nine has the same width.
    Nines,
}

/// An axis of a chart.
#[derive(Clone, Copy, Debug)]
pub struct Axis {
    /// The scale of an axis.
    pub scale: Scale,
    /// Formats a tick label.
    pub label: fn(f64) -> String,
}

/// One line of a chart.
#[derive(Clone, Debug, PartialEq)]
pub struct Series {
    /// The name in the legend.
    pub name: String,
    /// The points, in ascending order of x.
    pub points: Vec<(f64, f64)>,
}

/// A line chart.
#[derive(Clone, Debug)]
pub struct Chart {
    /// The title.
    pub title: String,
    /// An explanation of the axes and the data.
    pub note: String,
    /// The horizontal axis.
    pub x: Axis,
    /// The vertical axis.
    pub y: Axis,
    /// The lines.
    pub series: Vec<Series>,
    /// The end of the warm-up, which is shaded.
    pub shaded_to: Option<f64>,
    /// Events and their x positions. Each is drawn as a numbered vertical line and listed below the
    /// chart.
    pub marks: Vec<(f64, String)>,
}

/// A measured point, which is drawn on top of the lines.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Dot {
    /// The index of the series whose colour it has.
    pub(crate) series: usize,
    pub(crate) at: (f64, f64),
    pub(crate) shape: Shape,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    Disc,
    Cross,
    /// A large circle, which highlights another dot.
    Ring,
}

/// Where a chart is shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Frame {
    /// The chart is part of a page, which provides the title, the legend and the background.
    Embedded,
    /// The chart is a file of its own.
    Standalone,
}

/// The result of drawing.
pub(crate) type Drawn = Result<(), Box<dyn std::error::Error>>;

/// The colours of the series. `html/style.css` selects elements by these colours and the next three.
pub(crate) const COLOURS: [RGBColor; 6] = [
    RGBColor(0x1f, 0x5f, 0xbf),
    RGBColor(0xc2, 0x50, 0x0a),
    RGBColor(0x0b, 0x7a, 0x66),
    RGBColor(0x7b, 0x3f, 0xd1),
    RGBColor(0xb0, 0x17, 0x7d),
    RGBColor(0x6b, 0x72, 0x80),
];
pub(crate) const GRID: RGBColor = RGBColor(0xdf, 0xe3, 0xe8);
const SHADE: RGBColor = RGBColor(0xf5, 0xf6, 0xf8);
pub(crate) const MARK: RGBColor = RGBColor(0x5a, 0x63, 0x70);
/// The maximum number of points in a line.
const POINTS_MAX: usize = 400;
/// The room above the lines for each entry of the legend, as a part of their height.
const LEGEND_SHARE: f64 = 0.06;
/// The minimum distance between the labels of the x axis, in pixels.
const LABEL_PIXELS: u32 = 56;

impl Scale {
    /// Maps a value to its position on the axis, in units that are evenly spaced on the page.
    fn position(self, value: f64) -> f64 {
        match self {
            Self::Linear => value,
            Self::Log => value.max(f64::MIN_POSITIVE).log10(),
            // 90 % maps to 1, 99 % to 2 and so on. The limit keeps 100 % finite.
            Self::Nines => -(1.0 - (value / 100.0).min(1.0 - 1e-9)).log10(),
        }
    }

    /// Returns about `count` round values between two positions.
    fn ticks(self, low: f64, high: f64, count: usize) -> Vec<f64> {
        let span = (high - low).max(1e-12);
        match self {
            Self::Linear => {
                // The step is rounded up to 1, 2 or 5 times a power of ten.
                let rough = span / count as f64;
                let power = 10.0_f64.powf(rough.log10().floor());
                let step = [1.0, 2.0, 5.0, 10.0].iter().map(|factor| factor * power);
                let step = step.into_iter().find(|step| *step >= rough).unwrap_or(power * 10.0);
                let first = (low / step).ceil();
                let ticks = (0..=2 * count).map(|index| (first + index as f64) * step);
                ticks.take_while(|tick| *tick <= high + step * 1e-6).collect()
            }
            Self::Log => {
                // A short axis also gets ticks within each decade, and a long one skips decades.
                let factors: &[f64] = if span < 2.5 { &[1.0, 2.0, 5.0] } else { &[1.0] };
                let decades_per_step = (span / count as f64).ceil().max(1.0);
                let mut ticks = Vec::new();
                let mut decade = low.floor();
                while decade <= high {
                    let values = factors.iter().map(|factor| factor * 10.0_f64.powf(decade));
                    ticks.extend(values.filter(|value| {
                        let position = value.log10();
                        position >= low - 1e-9 && position <= high + 1e-9
                    }));
                    decade += decades_per_step;
                }
                ticks
            }
            Self::Nines => {
                let all = [0.0, 90.0, 99.0, 99.9, 99.99, 99.999, 99.9999];
                all.into_iter().filter(|tick| self.position(*tick) <= high + 1e-9).collect()
            }
        }
    }
}

/// Reduces a line to at most [`POINTS_MAX`] points, and keeps its peaks.
fn thinned(points: &[(f64, f64)]) -> Vec<(f64, f64)> {
    let group = points.len().div_ceil(POINTS_MAX).max(1);
    let highest = |group: &[(f64, f64)]| {
        group.iter().copied().max_by(|(_, a), (_, b)| a.total_cmp(b)).unwrap_or_default()
    };
    points.chunks(group).map(highest).collect()
}

/// The visible part of an axis, as a `plotters` coordinate.
struct Span {
    scale: Scale,
    /// The ends, in the units of [`Scale::position`].
    ends: Range<f64>,
    ticks: Vec<f64>,
}

impl Span {
    /// Selects about `count` ticks that are at least `gap` apart, as a fraction of the axis.
    fn new(scale: Scale, ends: Range<f64>, count: usize, gap: f64) -> Self {
        let mut ticks = scale.ticks(ends.start, ends.end, count);
        ticks.dedup_by(|tick, last| {
            scale.position(*tick) - scale.position(*last) < gap * (ends.end - ends.start)
        });
        Self { scale, ends, ticks }
    }
}

impl Ranged for Span {
    type FormatOption = DefaultFormatting;
    type ValueType = f64;

    #[expect(
        clippy::cast_possible_truncation,
        reason = "the result is between two pixel positions"
    )]
    fn map(&self, value: &f64, (from, to): (i32, i32)) -> i32 {
        let share =
            (self.scale.position(*value) - self.ends.start) / (self.ends.end - self.ends.start);
        from + (share.clamp(0.0, 1.0) * f64::from(to - from)).round() as i32
    }

    fn key_points<Hint: KeyPointHint>(&self, hint: Hint) -> Vec<f64> {
        // Light points are the minor grid lines, which are not drawn.
        if hint.weight().allow_light_points() { Vec::new() } else { self.ticks.clone() }
    }

    /// `map` clamps, so these values are the two edges.
    fn range(&self) -> Range<f64> {
        f64::MIN..f64::MAX
    }
}

impl Chart {
    /// Returns the chart as SVG. `size` is the width and the height in pixels.
    pub(crate) fn svg(&self, size: (u32, u32), frame: Frame) -> String {
        self.svg_with(&[], size, frame)
    }

    /// Like [`Self::svg`], with dots within the range of the lines.
    pub(crate) fn svg_with(&self, dots: &[Dot], size: (u32, u32), frame: Frame) -> String {
        let mut svg = String::new();
        self.draw(SVGBackend::with_string(&mut svg, size).into_drawing_area(), dots, frame)
            .expect("drawing into a string does not fail");
        svg
    }

    fn draw(&self, root: DrawingArea<SVGBackend<'_>, Shift>, dots: &[Dot], frame: Frame) -> Drawn {
        let (width, _) = root.dim_in_pixel();
        let gap = f64::from(LABEL_PIXELS) / f64::from(width);
        let x_ticks = if width > 500 { 8 } else { 4 };
        let x = Span::new(self.x.scale, self.x_range(), x_ticks, gap);
        let y_ticks = 5;
        let is_standalone = frame == Frame::Standalone;
        let mut y_range = self.y_range();
        if is_standalone {
            y_range.end += (y_range.end - y_range.start) * LEGEND_SHARE * self.series.len() as f64;
        }
        let y = Span::new(self.y.scale, y_range, y_ticks, 0.0);

        let font = ("sans-serif", 15);
        let mut builder = ChartBuilder::on(&root);
        builder.margin_top(8).margin_right(26).x_label_area_size(24).y_label_area_size(62);
        if is_standalone {
            root.fill(&WHITE)?;
            builder.caption(&self.title, ("sans-serif", 22)).margin_left(12).x_label_area_size(50);
        }
        let mut chart = builder.build_cartesian_2d(x, y)?;

        if let Some(end) = self.shaded_to {
            // Coordinates are clamped, so `f64::MIN` and `f64::MAX` are the edges of the chart.
            let corners = [(f64::MIN, f64::MAX), (end, f64::MIN)];
            chart.draw_series([Rectangle::new(corners, SHADE.filled())])?;
        }

        chart
            .configure_mesh()
            .disable_x_mesh()
            .axis_style(GRID)
            .bold_line_style(GRID)
            .label_style(font)
            .x_desc(if is_standalone { &self.note } else { "" })
            .x_label_formatter(&|value| (self.x.label)(*value))
            .y_label_formatter(&|value| (self.y.label)(*value))
            .draw()?;

        for (number, (time, _)) in (1..).zip(&self.marks) {
            chart.draw_series([PathElement::new([(*time, f64::MIN), (*time, f64::MAX)], MARK)])?;
            // The numbers are staggered, so that those of adjacent marks do not overlap.
            let label = Text::new(format!("{number}"), (3, 12 * ((number - 1) % 6)), font);
            chart.draw_series([EmptyElement::at((*time, f64::MAX)) + label])?;
        }

        for (series, colour) in self.series.iter().zip(COLOURS.iter().cycle()) {
            let style = colour.stroke_width(2);
            chart
                .draw_series(LineSeries::new(thinned(&series.points), style))?
                .label(&series.name)
                .legend(move |(x, y)| PathElement::new([(x, y), (x + 16, y)], style));
        }

        for dot in dots {
            let colour = COLOURS[dot.series % COLOURS.len()];
            let outline = colour.stroke_width(2);
            match dot.shape {
                Shape::Disc => chart.draw_series([Circle::new(dot.at, 3, colour.filled())])?,
                Shape::Cross => chart.draw_series([Cross::new(dot.at, 4, outline)])?,
                Shape::Ring => chart.draw_series([Circle::new(dot.at, 8, outline)])?,
            };
        }

        if is_standalone {
            chart
                .configure_series_labels()
                .position(SeriesLabelPosition::UpperLeft)
                .label_font(font)
                .background_style(WHITE.mix(0.8))
                .border_style(GRID)
                .draw()?;
        }
        Ok(root.present()?)
    }

    /// Returns the visible positions of the horizontal axis.
    fn x_range(&self) -> Range<f64> {
        let data = self.extent(|&(x, _)| self.x.scale.position(x));
        let left = if self.x.scale == Scale::Nines { 0.0 } else { data.start };
        left..data.end.max(left + 1e-6)
    }

    /// Returns the visible positions of the vertical axis, which include a margin.
    fn y_range(&self) -> Range<f64> {
        let data = self.extent(|&(_, y)| self.y.scale.position(y));
        match self.y.scale {
            Scale::Log => data.start - 0.05..data.end + 0.05,
            Scale::Linear | Scale::Nines if data.end > 0.0 => 0.0..data.end * 1.06,
            Scale::Linear | Scale::Nines => 0.0..1.0,
        }
    }

    /// Returns the lowest and highest coordinate of all points, or `0..1` without points.
    fn extent(&self, coordinate: impl Fn(&(f64, f64)) -> f64) -> Range<f64> {
        let values = || self.series.iter().flat_map(|series| &series.points).map(&coordinate);
        if values().next().is_none() {
            return 0.0..1.0;
        }
        values().fold(f64::MAX, f64::min)..values().fold(f64::MIN, f64::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_round_and_inside() {
        assert_eq!(Scale::Linear.ticks(0.0, 9.5, 5), [0.0, 2.0, 4.0, 6.0, 8.0]);
        // The bounds are positions: powers of ten for `Log`, and numbers of nines for `Nines`.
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
    fn every_nine_has_the_same_width() {
        let [one, two, three] =
            [90.0, 99.0, 99.9].map(|percentile| Scale::Nines.position(percentile));
        assert!(((three - two) - (two - one)).abs() < 1e-9);
    }

    #[test]
    fn style_sheet_has_a_selector_for_every_colour() {
        for RGBColor(red, green, blue) in COLOURS.into_iter().chain([GRID, SHADE, MARK]) {
            let selector = format!("=\"#{red:02X}{green:02X}{blue:02X}\"]");
            assert!(include_str!("html/style.css").contains(&selector), "{selector}");
        }
    }
}
