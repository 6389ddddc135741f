"""What some notes say, wherever they go."""

from structlearn.analysis.paper.notes import Place, compose_caption, texts_for


def printed(notes) -> str:
    """The caption and the appendix."""
    return " ".join([compose_caption(notes), *texts_for(Place.APPENDIX, notes)])
