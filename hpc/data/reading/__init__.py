"""Reading ahead of the step: the threads, their random generators, and the copy to the device."""
