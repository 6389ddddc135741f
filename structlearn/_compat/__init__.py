"""What only programs and stored files of earlier releases need. Importing this package loads nothing."""
