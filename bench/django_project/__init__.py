"""The project that `bench.django_worker` runs."""
