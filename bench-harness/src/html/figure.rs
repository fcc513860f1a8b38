//! Embeds a chart in a page. Each chart is drawn twice, for wide and for narrow windows, so that its
//! text keeps the size of the page's. The style sheet replaces the colours for dark mode.

use maud::{Html, html};

use crate::chart::{COLOURS, Chart, Dot, Frame};

impl Chart {
    /// Returns the chart as a figure with its title and legend.
    pub(super) fn figure(&self, dots: &[Dot]) -> Html {
        html! {
            figure {
                figcaption { h3 { (self.title) } p { (self.note) } }
                @if self.series.len() > 1 {
                    ul.legend {
                        @for (index, series) in self.series.iter().enumerate() {
                            li { i class={ "c" (index % COLOURS.len()) } {} (series.name) }
                        }
                    }
                }

                @for (class, size) in [("wide", (760, 260)), ("narrow", (340, 230))] {
                    div class=(class) role="img" aria-label=(self.title) {
                        // `plotters` escapes the text of a drawing.
                        (Html::from_already_escaped(self.svg_with(dots, size, Frame::Embedded)))
                    }
                }

                @if !self.marks.is_empty() {
                    ol.soft {
                        @for (time, event) in &self.marks {
                            li { (format!("at {time:.2}: {event}")) }
                        }
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chart::{Axis, Scale, Series};

    #[test]
    fn user_text_is_escaped() {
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

        let html = chart.figure(&[]).into_string();
        assert!(!html.contains("<script") && !html.contains("'y'") && html.contains("a &amp; b"));
        assert!(!html.contains("NaN") && !html.contains("inf"), "{html}");
    }
}
