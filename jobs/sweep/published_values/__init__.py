"""Reading the scores of a publication from the CSV file that `sweep.published` names."""
