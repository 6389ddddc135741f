"""Reading a sweep file: its sections, and the runs that they stand for."""
